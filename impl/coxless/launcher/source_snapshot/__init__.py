"""Source snapshots: restarted ranks run the code that the launch began with, even if the user edits the files.

Editable installs count as the user's modules, and `importlib.reload` in the loop reads the disk. Other files that the
set-up has read are compared at a restart, and so is the shell script of `--no-python`. A changed or missing one ends
the job with its state saved. One that is binary, or was made after the launch began, is only named, and the resume is
not called exact. Files that the job has written, or reads only in its loop, are not compared.

ledger.py    what the processes of a launch have read and written. Start here
sources.py   imports the user's modules as the launch first imported them, and script.py does so for the script
inputs.py    notices that another file of the set-up, such as a config, has changed before a restart reads it
process.py   installs both in a rank and in its spawned workers, and fork_server.py in their fork server
keeper.py    the launcher's side
"""

SOURCE_SNAPSHOT = "COXLESS_PINNING"
"""The environment variable with a rank's `Launch`. The script does not see it."""
WORKER_MODULES: list[str] = []
"""The modules that a rank's fork server preloads besides. One that each loader worker would import adds itself."""
