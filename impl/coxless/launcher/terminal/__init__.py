"""Shares the terminal of `coxless run` among its ranks: progress bars, prompts and Ctrl-Z.

All of this code runs in the launcher.

console.py    connects each rank to the parts below, and runs their thread
pane.py       one process at the console: its output, its terminal, and whether it is at a prompt
streams.py    the pipes and pseudo-terminals of one process
rows.py       interprets one stream's output: which lines are final, and which may still be redrawn
display.py    prints final lines, and redraws the others below them
prompts.py    finds out whether a process waits for input
keyboard.py   gives what is typed to a rank that waits for it

On a terminal each rank gets a pseudo-terminal, and its bars are redrawn in place. In a file or a pipe, a bar is printed
after 5 s, then at intervals that double up to 5 minutes, and at its end. Sequences that change the terminal's modes are
dropped, so full-screen programs such as pudb do not work.

If several ranks wait for input, the one with the cursor gets the keys. While a rank is at a prompt and for 3 s after
it, the stall and set-up timeouts pause on all machines. A collective's timeout runs on, since torch cannot extend a
wait that has begun. Prompts are detected with features of Linux. A wait in `select` counts only after a prompt without
a line end. The ranks share a stdin that is a pipe or a file, as under torchrun. `Supervisor` alone gives them pipes and
no input.
"""
