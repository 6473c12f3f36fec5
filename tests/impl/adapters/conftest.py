from tests.impl.savepoints.resumes.conftest import verdicts, warned  # noqa: F401
