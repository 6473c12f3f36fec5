"""Source snapshots: restarted ranks run the code that the launch began with, even if the user edits the files.

ledger.py    what the processes of a launch have read and written. Start here
sources.py   imports the user's modules as the launch first imported them, and script.py does so for the script
inputs.py    notices that another file of the set-up, such as a config, has changed before a restart reads it
process.py   installs both in a rank and in its spawned workers
keeper.py    the launcher's side, and manifest.py its comparison with other machines
"""

SOURCE_SNAPSHOT = "COXLESS_PINNING"
"""The environment variable with a rank's `Launch`. The script does not see it."""
