"""Gradient hooks that `torch.compile` stays out of."""

from collections.abc import Callable

from torch import Tensor
from torch.compiler import is_dynamo_compiling

from coxless._internal.pytorch.compiled import skip_frames


class GradientHook:
    """Calls a function, as plain Python, whenever autograd has accumulated the gradient of a parameter.

    Compiled autograd puts hooks into its graph. There the function is left out, since it would break the graph at each
    parameter. `traced` then gets the result of `instead`, which has to be traceable.
    """

    def __init__(
        self,
        parameter: Tensor,
        function: Callable[[Tensor], None],
        instead: Callable[[Tensor], Tensor | bool] = lambda _: True,
    ) -> None:
        self._function, self._instead = function, instead
        self.traced: Tensor | bool = False
        self.remove: Callable[[], None] = parameter.register_post_accumulate_grad_hook(self._call).remove

    def _call(self, parameter: Tensor) -> None:
        if is_dynamo_compiling():
            self.traced = self._instead(parameter)
        else:
            self._function(parameter)


# An ordinary backward pass within a compiled function would have the hook compiled as a frame of its own, with all that
# it calls. `torch.compiler.disable` would import the compiler, and add to each call.
skip_frames(GradientHook._call)
