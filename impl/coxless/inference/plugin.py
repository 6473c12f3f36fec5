"""The classes that the inference plugs into the engine, by extension point."""

from coxless._internal.trees.generators import StateReader
from coxless.inference.data import InferredContents, InferredStreamFunctions, InferredWorkerContents
from coxless.inference.generators import CachedStateReader
from coxless.inference.handlers import InferredHandlerWrites
from coxless.inference.layer import Inference
from coxless.inference.linter.layer import Linter
from coxless.inference.parts.deletions import Deletions
from coxless.inference.script.callers import InferredCallers
from coxless.inference.script.lengths import InferredLengths
from coxless.inference.script.sites import InferredSite
from coxless.inference.variables.attributes import Attributes
from coxless.tracking.extensions.callers import Callers
from coxless.tracking.extensions.data import Contents, StreamFunctions, WorkerContents
from coxless.tracking.extensions.layer import Files, Layer
from coxless.tracking.extensions.sites import Site
from coxless.tracking.extensions.variables import HandlerWrites, Lengths, Variables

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
