"""What the death and the return of a rank cost, by the size of the state: `python -m bench.recovery`.

A killed rank returns as a fork of a process that has imported torch. A *frozen* model trains only a small head. With
*Adam*, two thirds of the state are moments. *Tiny* is a model of a few KiB. The rows:

- A death: from the failed backward pass to the next update, less a usual step. With the frozen model of 1 GiB, most of
  it passes while the new process group is made, and it varies between runs.
- A return: the survivors' stall when the rank rejoins. The *floor* is the time Gloo needs to copy as many bytes. A
  return also needs a vote, a new process group and hashing.
- Extra memory: the peak resident memory during the transfer, above the level after it.
- Checks: hashing the weights and looking for NaN, on the slowest rank.
- By its sockets: the supervisor does not report the death, and the timeouts are the defaults. The *survivors' pause* is
  from SIGKILL to the next committed update, with the repeated step. `--only sockets` measures only this.
- By heartbeat: the ranks have no port either, as if the machine had vanished. The heartbeat timeout is 5 s.
"""
