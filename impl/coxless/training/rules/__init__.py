"""The rules of a training loop, each of which is checked. A loop that breaks one gets LoopRuleError."""
