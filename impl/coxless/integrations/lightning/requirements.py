"""The private parts of Lightning that the Trainer builds on."""

from __future__ import annotations

import importlib
import logging
from collections.abc import Mapping
from types import CodeType

import lightning

_log = logging.getLogger(__name__)

TESTED = "2.6"
PRIVATE_API = {
    "trainer.trainer:Trainer": "_run _teardown _run_sanity_check",
    "trainer.call:": "_call_callback_hooks _call_callbacks_on_load_checkpoint _call_lightning_module_hook",
    "trainer.connectors.signal_connector:_SignalConnector": "register_signal_handlers",
    "trainer.connectors.checkpoint_connector:_CheckpointConnector": (
        "_restore_modules_and_callbacks dump_checkpoint _ckpt_path"
    ),
    "trainer.connectors.logger_connector.logger_connector:_LoggerConnector": (
        "_callback_metrics _logged_metrics _progress_bar_metrics _current_fx _first_loop_iter on_batch_end "
        "update_train_step_metrics"
    ),
    "trainer.connectors.logger_connector.result:": "_Metadata _ResultMetric _Sync",
    "loops.loop:_Loop": "_restarting _loaded_from_state_dict _resuming_from_checkpoint",
    "loops.fit_loop:_FitLoop": (
        "on_run_start on_advance_start on_advance_end _load_combined_loader_states _combined_loader _data_fetcher "
        "_last_train_dl_reload_epoch _restart_stage"
    ),
    "loops.training_epoch_loop:_TrainingEpochLoop": (
        "advance on_advance_end _broadcast_sigterm_tensor _should_accumulate _num_ready_batches_reached "
        "_should_check_val_fx _batches_that_stepped _skip_next_val _results _on_before_fetch"
    ),
    "loops.evaluation_loop:_EvaluationLoop": "_has_run _last_val_dl_reload_epoch _seen_batches_per_dataloader",
    "loops.optimization.automatic:_AutomaticOptimization": "_optimizer_step",
    "loops.fetchers:_PrefetchDataFetcher": "batches",
    "utilities.combined_loader:CombinedLoader": "_flattened _iterator",
    "utilities.combined_loader:_MaxSizeCycle": "_consumed",
    "plugins.precision.precision:Precision": "_after_closure pre_backward",
    "callbacks.model_checkpoint:ModelCheckpoint": (
        "file_exists _last_global_step_saved _last_checkpoint_saved _defer_save_until_validation"
    ),
    "strategies.ddp:DDPStrategy": "_start_method _ddp_comm_state",
    "loggers.csv_logs:ExperimentWriter": "_check_log_dir_exists _rewrite_with_new_header",
}
"""Names by "module:class", below `lightning.pytorch`."""


def check_private_api(wanted: Mapping[str, str] = PRIVATE_API) -> None:
    """Raise ImportError if the installed Lightning lacks a name. Warn if it is not of the tested series."""
    missing = [f"{place} {name}" for place, names in wanted.items() for name in names.split() if not _has(place, name)]
    way_out = f"coxless is tested with Lightning {TESTED}: pip install 'lightning=={TESTED}.*'"
    if missing:
        raise ImportError(f"Lightning {lightning.__version__} lacks {', '.join(missing[:3])}. {way_out}")
    if not lightning.__version__.startswith(f"{TESTED}."):
        _log.warning("Lightning %s may run its loops in another order. %s", lightning.__version__, way_out)


def _has(place: str, name: str) -> bool:
    module, _, kind = place.partition(":")
    try:
        owner = importlib.import_module(f"lightning.pytorch.{module}")
        owner = getattr(owner, kind) if kind else owner
    except (ImportError, AttributeError):
        return False
    # An attribute of instances shows in the code of the constructor.
    code = getattr(getattr(owner, "__init__", None), "__code__", None)
    return hasattr(owner, name) or (isinstance(code, CodeType) and name in code.co_names)
