"""The classes that the inference plugs into the engine, by extension point."""

from coxless._internal.trees.generators import StateReader
from coxless.launcher.source_snapshot import WORKER_MODULES
from coxless.savepoints.inferred_state.data import InferredContents, InferredStreamFunctions, InferredWorkerContents
from coxless.savepoints.inferred_state.generators import CachedStateReader
from coxless.savepoints.inferred_state.handlers import InferredHandlerWrites
from coxless.savepoints.inferred_state.layer import Inference
from coxless.savepoints.inferred_state.linter.layer import Linter
from coxless.savepoints.inferred_state.parts.deletions import Deletions
from coxless.savepoints.inferred_state.script.callers import InferredCallers
from coxless.savepoints.inferred_state.script.lengths import InferredLengths
from coxless.savepoints.inferred_state.script.sites import InferredSite
from coxless.savepoints.inferred_state.variables.attributes import Attributes
from coxless.savepoints.rank.extensions.callers import Callers
from coxless.savepoints.rank.extensions.data import Contents, StreamFunctions, WorkerContents
from coxless.savepoints.rank.extensions.layer import Files, Layer
from coxless.savepoints.rank.extensions.sites import Site
from coxless.savepoints.rank.extensions.variables import HandlerWrites, Lengths, Variables

WORKER_MODULES.append(__name__)

INFERENCE: dict[type, type] = {
    Layer: Inference,
    Files: Deletions,
    Variables: Attributes,
    HandlerWrites: InferredHandlerWrites,
    Lengths: InferredLengths,
    Callers: InferredCallers,
    Contents: InferredContents,
    WorkerContents: InferredWorkerContents,
    StreamFunctions: InferredStreamFunctions,
    StateReader: CachedStateReader,
    Site: InferredSite,
}
LINTER: dict[type, type] = {Layer: Linter}
"""For `--drill` with explicit state."""
