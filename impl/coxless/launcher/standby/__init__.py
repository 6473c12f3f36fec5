"""The standby: a fork server that has done the imports of a rank, so that a restart need not.

The standby is started with the very command line of a rank, and is held just before Python turns to the script.
A fork returns from there. So Python itself runs the script, and arguments, flags, `__main__`, tracebacks and
exit codes are those of any other start.

`keeper` is the supervisor's side; start there. `startup` is where a process begins: a rank that starts cold writes a
`journal` of its imports, the standby repeats them (`preload`) and forks (`server`), and a fork checks that the script
imports under the same variables (`gate`). `hook` leads a process to `startup`.

A job with savepoints has an *automatic* standby by default. That one is `cautious`: it imports only the script's
`preamble`, each library after a `trial`, and is not used once its `files` have changed. `decisions` says when it
starts, which depends on the ranks' `load`, and why a restart is cold.

The automatic standby starts after 5 s of training, if 1 GiB of memory is free. If the ranks leave no core idle, it
waits for 60 s of training or the first restart. It takes the installed modules that the script imports before its first
side effect; setting `os.environ` or `sys.path`, `print` and `load_dotenv` do not count. A library is left to the ranks,
with all later imports, if it reads a variable such as `RANK`, writes a file, connects, starts a thread, uses a device,
or keeps a process ID, a time or a random value in a global. With `--state explicit` no source is read, so it takes only
torch, numpy and coxless, and only if torch is the first library.

`--standby` gives any job a standby from its start, with fewer checks. It preloads all installed imports, except those
that leave a thread, an open file or an initialized device, read a rank's variables, or use a global RNG.
"""

ROLE = "COXLESS_STANDBY"
"""The variable that tells a process what it is. The script does not see it."""
