"""Shares the terminal of `coxless run` among its ranks: progress bars, prompts and Ctrl-Z. No code runs in a rank.

console.py    connects each rank to the parts below, and runs their thread
pane.py       one process at the console: its output, its terminal, and whether it is at a prompt
streams.py    the pipes and pseudo-terminals of one process
rows.py       interprets one stream's output: which lines are final, and which may still be redrawn
display.py    prints final lines, and redraws the others below them
prompts.py    finds out whether a process waits for input
keyboard.py   gives what is typed to a rank that waits for it
"""
