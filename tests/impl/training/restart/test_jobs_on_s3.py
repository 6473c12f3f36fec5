"""DataParallel with real processes and a real S3 server. The reference is what a release gave without a fault."""

import json
import re
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from urllib.parse import quote

import psutil
import pytest

from coxless.training.restart.checkpoints import Checkpoints
from tests.releases import LAST as RELEASE
from tests.releases.programs import running
from tests.s3 import KEY, SECRET

pytestmark = [pytest.mark.long, pytest.mark.processes, pytest.mark.usefixtures("quick_processes")]
QUOTED = quote(SECRET, safe="")


def wait_for(event, process):
    while not event.wait(0.1):
        assert process.poll() is None


class Job:
    def __init__(self, name, s3, folder):
        shutil.copytree(RELEASE / "programs", folder, dirs_exist_ok=True)
        self.folder, self.url = folder, f"s3://{KEY}:{QUOTED}@{s3.bucket}/job"
        self.script = folder / f"{'data_parallel' if name == 'hosts' else name}.py"
        self.flags = ["--sharded"] * (name == "hosts")
        if name == "hosts":
            self.edit("import coxless\n", "import coxless.hosts\n")
            self.edit("coxless.join", "coxless.hosts.join")

    def edit(self, old, new):
        self.script.write_text(self.script.read_text().replace(old, new))

    @property
    def log(self):
        return (self.folder / "log").read_text()

    @contextmanager
    def started(self):
        """At the end of the block all of its processes are killed."""
        for each in self.folder.glob("losses*"):
            each.unlink()
        command = [sys.executable, "-m", "coxless", "run", "--ranks=2", "--restarts=0", *self.flags]
        command += ["--checkpoint", self.url] * bool(self.url) + [self.script.name]
        with (self.folder / "log").open("w") as log, pytest.MonkeyPatch.context() as patch:
            patch.setenv("COXLESS_TRACE", str(self.folder / "recording"))
            patch.setenv("COXLESS_EVENTS", str(self.folder / "events"))
            process = subprocess.Popen(command, cwd=self.folder, stdout=log, stderr=log)
        try:
            yield process
        finally:
            if process.poll() is None:
                for each in [process, *psutil.Process(process.pid).children(recursive=True)]:
                    with suppress(psutil.NoSuchProcess):
                        each.kill()
            process.wait()
            print(self.log)
        assert any((self.folder / "recording").iterdir())
        for file in filter(Path.is_file, self.folder.rglob("*")):
            assert not [each for each in (KEY, SECRET, QUOTED) if each.encode() in file.read_bytes()], file

    def rescued(self):
        folder = Path(re.search(r"add --checkpoint (\S+)", self.log)[1])
        return Path(shutil.move(folder, self.folder / "rescued"))

    def assert_trained_from(self, position):
        """Returns the number of all updates."""
        whole = json.loads(running.result_of(RELEASE / "programs" / self.script.name).read_text())["whole"]
        for rank, expected in enumerate(whole):
            losses = [float(line) for line in (self.folder / f"losses{rank}.txt").read_text().split()]
            running.assert_same(losses, expected["losses"][position:])
            running.assert_same(json.loads((self.folder / f"final{rank}.json").read_text()), expected["final"])
        return len(whole[0]["losses"])


@pytest.mark.parametrize("name", ["data_parallel", "hosts"])
def test_a_job_killed_in_an_upload_resumes_and_loses_nothing_in_an_outage(s3, tmp_path, name):
    job = Job(name, s3, tmp_path)
    data = r"\.pt"
    with s3.hold(f"^PUT .*position-0000000(0[5-9]|[1-9].).*{data}") as met, job.started() as process:
        wait_for(met, process)
    assert any(key.endswith(".json") for key in set(s3.keys()))
    job.flags.append("--advance-timeout=45")  # the last write is tried for so long
    with s3.outage(f"^PUT .*{data}"), job.started() as process:
        assert process.wait(250) == 1
    made = len((tmp_path / "losses0.txt").read_text().split())
    total = job.assert_trained_from(-made)
    assert made < total and "is NOT saved" in job.log and "damaged" not in job.log
    assert Checkpoints(job.rescued()).positions()[0] >= total


def test_a_job_stopped_in_an_upload_goes_on_from_its_rescued_state_after_an_outage(s3, tmp_path):
    job = Job("data_parallel", s3, tmp_path)
    job.edit("**SAVING", f"checkpoint={s3.url!r}")
    job.url, stop = "", "        if step.position == 5:\n            __import__('signal').raise_signal(15)\n"
    job.edit("    finish(", stop + "    finish(")
    job.edit("\nmodel =", "\nimport os\nopen('where', 'w').write(os.environ['COXLESS_RESCUE'])\nmodel =")
    job.flags = ["--grace=0.1"]
    with s3.hold(r"^PUT .*\.pt") as met, job.started() as process:
        wait_for(met, process)
        while not any(Path((tmp_path / "where").read_text()).glob("*/.unsaved-*")):
            assert process.poll() is None
            time.sleep(0.05)
        process.terminate()
        process.wait(200)
    (file,) = job.rescued().glob("position-*")
    s3.put(file.name, file.read_bytes())
    job.edit(stop, "")
    with ExitStack() as outage:
        met = outage.enter_context(s3.outage(r"/\.probe-"))  # the listing of a resume begins with it
        outage.enter_context(s3.outage())
        with job.started() as process:
            wait_for(met, process)
            outage.close()
            assert process.wait(200) == 0
    job.assert_trained_from(5)
    assert "position-000000012.json" in set(s3.keys()) and "add --checkpoint" not in job.log


def test_the_doctor_checks_a_bucket_and_leaves_nothing(s3):
    command = [sys.executable, "-m", "coxless", "doctor", "--checkpoint", f"s3://{KEY}:{QUOTED}@{s3.bucket}/job"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=200)
    assert f"{s3.url} can be written and listed" in done.stdout and s3.keys() == []
    with s3.outage("^PUT", how=403):
        done = subprocess.run(command, capture_output=True, text=True, timeout=200)
    assert done.returncode == 1
    assert f"no checkpoint can be written to {s3.url}: a file cannot be created" in done.stdout
    assert KEY not in done.stdout + done.stderr
