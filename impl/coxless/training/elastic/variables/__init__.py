"""The variables that a tracked loop carries from one iteration to the next, saved and restored without being named."""

from coxless.training.elastic.variables.carried import Carried
from coxless.training.elastic.variables.frames import can_resume, loop_frame

__all__ = ["Carried", "can_resume", "loop_frame"]
