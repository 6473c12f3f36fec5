"""The commands `coxless replay`, `cover`, `validate` and `mapping`."""
