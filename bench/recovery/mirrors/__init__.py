"""What savepoints cost on several machines: `python -m bench.recovery.mirrors`. The jobs are those of `savepoints`.

fetch.py   a slot goes from one process to another, beside Gloo
memory.py  the most that a machine holds, without a fault and through a loss

Training time: two machines take turns with the unmodified script, whose launcher is stopped. They mirror within their
own turns, and their launchers hash, copy and poll on the ranks' cores.

Fetch: allocation is included, and the checksums are known, as after mirroring. Gloo sends the same tensors into *fresh*
memory, as a new machine has, and into *touched* memory. In the last column the fetch reuses its memory too.

Memory: sampled about every 10 ms, in copies of a machine's own state. Each copy also holds the gradients.
"""
