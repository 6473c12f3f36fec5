"""`torch.save`, as checkpoints call it. The file needs only `write` and `flush`."""

from torch import save as save
