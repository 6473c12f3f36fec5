from tests.impl.savepoints.rank.resumes.conftest import launch, verdicts, warned

__all__ = ["launch", "verdicts", "warned"]
