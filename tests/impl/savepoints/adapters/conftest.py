from tests.impl.savepoints.rank.resumes.conftest import verdicts, warned  # noqa: F401
