"""The subclass of Lightning's Trainer."""

import functools
import sys
from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from coxless._internal.pytorch.private import uncompiled
from coxless.savepoints.rank.session import warn_once
from coxless.savepoints.trainers.lightning import cluster, protection
from coxless.savepoints.trainers.lightning.packages import PACKAGES, check_version, package_of

_DEFAULT = PACKAGES[0] if find_spec("lightning") else PACKAGES[1]
check_version(_DEFAULT)
_Stock: Any = import_module(_DEFAULT).Trainer


class Trainer(_Stock):  # type: ignore[misc]  # Lightning's types are not followed
    """Lightning's Trainer, with its arguments. Under `coxless run`, `fit` goes on from a savepoint after a fault.

    Under another launcher, or none, it trains as Lightning's does, and says once that it is not protected. It takes the
    modules and callbacks of either `lightning` or `pytorch_lightning`.

    Each `fit` has savepoints. After a fault its set-up runs again, up to `on_train_start`, and so do `validate`, `test`
    and `predict`. A `fit` that was over restores its result.

    After a fault the sanity check and `on_train_start` run again, but the interrupted epoch's `on_train_epoch_start`
    does not. Loggers keep their version, and `ModelCheckpoint` repeats a save under the same name. With `--state
    explicit`, a savepoint holds only what Lightning's own checkpoint would, with what the hooks `on_save_checkpoint`
    add. These hooks then get only their rank's part of the weights.

    On SLURM, SIGUSR1 to the launcher makes Lightning save its checkpoint and requeue the job, as under `srun`. A
    `SLURMEnvironment` plugin can switch that off, or choose SIGUSR2. A later launch goes on after a callback has
    stopped the training. But `EarlyStopping` and `max_time` still hold, unless you raise their limits.

    These limits are silent:

    - The code between two calls of `fit` runs again, and finds the files of the later call. Give each call its own
      checkpoint folder, and ask for `log_dir` after `fit`.
    - With `reload_dataloaders_every_n_epochs`, a resume calls the loader's hook once more. Choose the data by
      `current_epoch`, and not by counting calls.
    - The datasets are not compared between the ranks.
    - `received_sigterm` stays false, and `train_time_interval` begins anew at a restart.
    - An edit of `on_train_epoch_start` between two launches applies only from the next epoch.

    Raises:
        ValueError: The strategy or a plugin is not supported, or `devices` and `num_nodes` do not give the number of
            ranks that were started.
    """

    fit_loop: Any

    if not TYPE_CHECKING:  # type checkers, `inspect` and LightningCLI see Lightning's signature

        @functools.wraps(_Stock.__init__)
        @protection.taking_arguments_as(_DEFAULT)
        def __init__(self, **arguments):
            self._construct(arguments, _package_for(arguments))

    def _construct(self, arguments: dict[str, Any], package: str) -> None:
        if package != package_of(self):
            self.__class__ = _for_package(vars(type(self)).get("_original", type(self)), package)
        protection.set_up(self, super().__init__, arguments)
        self._arguments = arguments

    def _suit(self, model: object) -> None:
        """The constructor has had to choose a package without seeing the module."""
        package = package_of(uncompiled(model))
        if package is not None and package != package_of(self) and self.lightning_module is None:
            warn_once(
                "The Trainer is constructed again from its arguments, for a module of %s. What the script has set on "
                "it since is lost. To avoid that, give it a callback or a logger of that package.",
                package,
            )
            protection.forget(self)
            self._construct(self._arguments, package)

    if not TYPE_CHECKING:

        def _suiting(name):
            @functools.wraps(getattr(_Stock, name))
            def method(self, *arguments, **named):
                self._suit(arguments[0] if arguments else named.get("model"))
                return getattr(super(), name)(*arguments, **named)

            return method

        fit, validate, test, predict = map(_suiting, ("fit", "validate", "test", "predict"))
        del _suiting

    @property
    def distributed_sampler_kwargs(self) -> dict[str, Any] | None:
        """As Lightning's, but for the ranks that are here."""
        return cluster.sampler_arguments(self, super().distributed_sampler_kwargs)

    def save_checkpoint(self, filepath: Any, *arguments: Any, **named: Any) -> None:
        """As Lightning's. During `fit`, a savepoint follows at the next update."""
        super().save_checkpoint(filepath, *arguments, **named)

    def _run(self, *arguments: Any, **named: Any) -> Any:
        return protection.protected_run(self, super()._run, *arguments, **named)


def _package_for(arguments: dict[str, Any]) -> str:
    """That of the callbacks, loggers and plugins; else the only one from which the script has derived a module."""
    values = [each for value in arguments.values() for each in (value if isinstance(value, list | tuple) else [value])]
    given = set(filter(None, map(package_of, values)))
    derived = {name for name in PACKAGES if name in sys.modules and sys.modules[name].LightningModule.__subclasses__()}
    return next((found.pop() for found in (given, derived) if len(found) == 1), _DEFAULT)


@functools.cache
def _for_package(kind: type, package: str) -> type:
    """A subclass in which the Trainer of that package comes before the default one, and so replaces all of it."""
    if package == _DEFAULT:
        return kind
    check_version(package)
    barrier = type("Barrier", (_Stock,), {"__init__": lambda _: None})
    namespace = {"_original": kind, "__module__": kind.__module__}
    return type(kind.__name__, (kind, import_module(package).Trainer, barrier), namespace)
