"""The real clients of S3, GCS and Azure, on servers on loopback. No client gets a real credential, or looks for one."""

import base64
import os
import re
import shutil
import socket
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from itertools import count, pairwise
from urllib.parse import parse_qs, unquote, urlsplit

import pytest
from click.testing import CliRunner
from fsspec.implementations.local import LocalFileSystem
from fsspec.registry import _registry as registry

from coxless.cli import main
from coxless.errors import CheckpointError
from coxless.savepoints.checkpoints import Folder
from coxless.storage.objects import PART, NoBucketError, locate
from coxless.storage.ownership import read_owner
from tests.impl.savepoints.checkpoints.common import named, names, opened, resumed
from tests.project.tiers.polling import until

ACCOUNT, KEY = "tests", base64.b64encode(b"the key of the tests").decode()
_containers = count()
long = pytest.mark.long


@pytest.fixture
def no_account(monkeypatch):
    for name in [each for each in os.environ if each.startswith(("GOOGLE_", "GCS", "AZURE_", "FSSPEC_", "STORAGE_"))]:
        monkeypatch.delenv(name)
    for name in ("NO_GCE_CHECK", "GCSFS_NO_TELEMETRY"):  # else gcsfs may ask a metadata server where it runs
        monkeypatch.setenv(name, "true")
    for name in ("no_proxy", "no_grpc_proxy"):
        monkeypatch.setenv(name, "127.0.0.1")


@pytest.fixture(scope="session")
def gcs_server(tmp_path_factory):
    pytest.importorskip("gcsfs", reason="gcsfs is not installed: pip install --group clouds")
    from aiohttp import connector

    from tests.impl.savepoints.checkpoints.storage.gcs import Gcs

    server = Gcs(tmp_path_factory.mktemp("gcs"))
    connector._SSL_CONTEXT_VERIFIED.load_verify_locations(server.certificate)  # it has read SSL_CERT_FILE at its import
    yield server
    server.close()


@pytest.fixture
def gcs(no_account, gcs_server, monkeypatch):
    for name in ("SSL_CERT_FILE", "GRPC_DEFAULT_SSL_ROOTS_FILE_PATH"):
        monkeypatch.setenv(name, str(gcs_server.certificate))
    return gcs_server


@pytest.fixture(scope="session")
def azurite(tmp_path_factory):
    """The endpoint of Microsoft's emulator."""
    pytest.importorskip("adlfs", reason="adlfs is not installed: pip install --group clouds")
    if shutil.which("azurite-blob") is None:
        pytest.skip("Azurite is not installed: .ci/install --campaigns")
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = free.getsockname()
    flags = f"--blobHost {address[0]} --blobPort {address[1]} --disableTelemetry --inMemoryPersistence --silent"
    command = ["azurite-blob", *flags.split(), "--skipApiVersionCheck"]
    environment = os.environ | {"AZURITE_ACCOUNTS": f"{ACCOUNT}:{KEY}"}

    def listens():
        with socket.socket() as probe:
            return probe.connect_ex(address) == 0

    with subprocess.Popen(command, cwd=tmp_path_factory.mktemp("azurite"), env=environment) as server:
        try:
            until(listens)
            yield f"http://{address[0]}:{address[1]}/{ACCOUNT}"
        finally:
            server.kill()


@pytest.fixture
def azure(no_account, azurite, monkeypatch):
    """A new container, as its owner sees it. The environment has only a SAS for that container."""
    from azure.storage.blob import BlobServiceClient, generate_container_sas

    owner = BlobServiceClient(azurite, {"account_name": ACCOUNT, "account_key": KEY})
    container, expiry = owner.create_container(f"bucket-{next(_containers)}"), datetime.now(UTC) + timedelta(days=1)
    sas = generate_container_sas(ACCOUNT, container.container_name, KEY, permission="racwdl", expiry=expiry)
    monkeypatch.setenv("AZURE_STORAGE_CONNECTION_STRING", f"BlobEndpoint={azurite};SharedAccessSignature={sas}")
    return container


@pytest.fixture
def s3_prefix(s3):
    """The policy of a user with the prefix job/. Like AWS, it hides a missing key from who may not list the bucket."""

    def serve(request, environ, respond, storage):
        if "=observer/" in environ["HTTP_AUTHORIZATION"]:
            return storage(environ, respond)
        method, url = request.split()[0], urlsplit(request.split()[1])
        name = unquote(url.path).removeprefix(f"/{s3.bucket}").removeprefix("/")
        prefix = parse_qs(url.query).get("prefix", [""])[0] if "list-type" in url.query else ""
        if (name or prefix).startswith("job/"):
            head = []
            body = storage(environ, lambda *start: head.extend(start))
            if method not in ("GET", "HEAD") or not head[0].startswith("404"):
                respond(*head)
                return body
        respond("403 Forbidden", [])
        return [b"<Error><Code>AccessDenied</Code><Message>Access Denied</Message></Error>"]

    with s3.intercepted(serve):
        yield s3


@pytest.fixture
def limited(request):
    """The URL of an empty folder with the least rights, and a function that gives the keys in its bucket."""
    match request.param:
        case "s3":
            s3 = request.getfixturevalue("s3_prefix")
            return s3.url, lambda: [f"job/{each}" for each in list(s3.keys())]
        case "azure":
            container = request.getfixturevalue("azure")
            return f"az://{container.container_name}/job", lambda: list(container.list_blob_names())
        case kind:
            gcs = request.getfixturevalue("gcs")
            return gcs.reset(hierarchical=kind == "hierarchical gcs", scope="job/"), lambda: list(gcs.objects)


each_cloud = pytest.mark.parametrize("limited", ["s3", "gcs", "hierarchical gcs", "azure"], indirect=True)


@pytest.mark.slow
@pytest.mark.long_after_first
@each_cloud
def test_rights_to_the_jobs_folder_are_enough_to_write_prune_and_resume(limited, save):
    url, keys = limited
    folder = opened(locate(url), keep=1)
    for step in (1, 2):
        save(folder, step)
    assert {each.split("/")[1] for each in keys()} == {".owner", *named(2)}
    assert resumed(folder.path) == (2, 2)


@long
@each_cloud
def test_a_file_of_several_parts_appears_whole_or_not_at_all(limited):
    def fail():
        with (folder / "half").writing() as file:
            file.write(content)
            raise KeyError

    folder, content = locate(limited[0]), os.urandom(PART + 5)
    with pytest.raises(KeyError):
        fail()
    (folder / "a/whole").write_bytes(content)
    (folder / "a/empty").write_bytes(b"")
    assert folder.sizes() == {"a/whole": len(content), "a/empty": 0} and folder.names() == ["a"]
    assert b"".join((folder / "a/whole").pieces(3, len(content))) == content[3:]
    with pytest.raises(FileNotFoundError):
        (folder / "half").read_bytes()
    (folder / "a").delete()
    assert limited[1]() == []


SCRIPTS = {
    "savepoints": """
state = coxless.track(model)
for step in state.range(steps):
    print("step", step)
    model.weight.data += 1
""",
    "DataParallel": """
with coxless.join_from_env() as crew:
    for step in coxless.training.DataParallel(crew, model, torch.optim.SGD(model.parameters(), 1.0)).steps(steps):
        print("step", step.position)
        (-model.weight.sum()).backward()
""",
}
BEGINNING = """import sys, coxless, coxless.training, torch
steps, model = int(sys.argv[1]), torch.nn.Linear(1, 1, bias=False)
model.weight.data.zero_()"""


@long
@pytest.mark.parametrize(
    ("limited", "way"),
    [("hierarchical gcs", "savepoints"), *((each, "DataParallel") for each in ("s3", "gcs", "azure"))],
    indirect=["limited"],
)
def test_a_second_launch_with_these_rights_goes_on_where_the_first_has_ended(limited, tmp_path, way):
    (script := tmp_path / "train.py").write_text(f"{BEGINNING}{SCRIPTS[way]}print('weight', model.weight.item())")
    for steps in (range(3), range(3, 5)):
        flags = ["--no-standby", "--ranks", "1", "--checkpoint", limited[0]]
        command = [sys.executable, "-m", "coxless", "run", *flags, script, str(steps.stop)]
        job = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=240)
        assert job.returncode == 0 and f"weight {steps.stop}.0" in job.stdout, job.stdout
        assert re.findall(r"\] step (\d+)$", job.stdout, re.MULTILINE) == list(map(str, steps))


@pytest.mark.slow
def test_no_listing_reaches_beyond_the_folder_even_where_that_is_allowed(s3, save):
    s3.put("savepoint-000000000/", b"")  # how a mount marks a folder
    save(opened(locate(s3.url)), 1)
    queries = [parse_qs(urlsplit(each).query) for each in s3.requests if "list-type" in each]
    assert queries and all(each["prefix"][0].startswith("job/") for each in queries)
    assert {each.partition("/")[0] for each in list(s3.keys())} == {".owner", *named(1)}


@pytest.mark.slow
def test_a_file_that_exists_and_may_not_be_read_is_not_missing(s3):
    s3.put("file", b"x")
    with s3.outage("^(GET|HEAD) [^?]*/file$", how=403), pytest.raises(PermissionError):
        (locate(s3.url) / "file").size()


@pytest.mark.slow
def test_an_owner_that_is_cut_by_its_replacement_is_read_again(s3):
    def serve(request, environ, respond, storage):
        if next(cuts, False):
            respond("200 OK", [("Content-Length", str(len(whole) - 1))])
            return [whole[:-1]]
        return storage(environ, respond)

    whole, cuts = b'{"job": "j", "run": "r", "damaged": []}', iter([True])
    s3.put(".owner", whole)
    with s3.intercepted(serve):
        assert read_owner(locate(s3.url)).job == "j"


def test_another_client_with_real_folders_keeps_none_of_a_pruned_checkpoint(tmp_path, monkeypatch, save):
    class Remote(LocalFileSystem):
        @classmethod
        def _strip_protocol(cls, path):
            return super()._strip_protocol(str(path).removeprefix("remote://host"))

    monkeypatch.setitem(registry, "remote", Remote)
    folder = opened(locate(f"remote://host{tmp_path}/job"), keep=1)
    for step in (1, 2):
        save(folder, step)
    assert names(tmp_path / "job") == named(2) and resumed(folder.path) == (2, 2)


@long
def test_a_listing_of_several_pages_is_whole(s3):
    files = [f"{number:04d}" for number in range(1001)]
    for name in files:
        s3.put(name, b"")
    assert locate(s3.url).names() == files


@long
def test_gcs_is_asked_for_nothing_beyond_the_folder_but_its_layout(gcs, save):
    folder = opened(locate(gcs.reset()))
    save(folder, 1)
    assert resumed(folder.path) == (1, 1)
    beyond = {each for each in gcs.requests if not each[1].startswith("job/")}
    assert beyond == {("GetStorageLayout", "/"), ("GET", "job")}, "the second shows that the folder is no file"


@long
@pytest.mark.parametrize("denied", [(), ("DeleteFolder",), ("GetFolder", "DeleteFolder"), ("GetStorageLayout",)])
def test_in_a_hierarchical_bucket_each_checkpoint_costs_as_many_requests_as_the_last(gcs, save, caplog, denied):
    folder, totals = opened(locate(gcs.reset(hierarchical=True, denied=denied)), keep=1), []
    gcs.folders |= {"job/savepoint-000000000/", "job/savepoint-000000000/0-0000000000001/"}  # of a cancelled write
    for step in range(1, 7):
        save(folder, step)
        totals.append(sum(kind == "list" for kind, _ in gcs.requests))
    assert len({after - before for before, after in pairwise(totals[1:])}) == 1, totals
    assert "cannot be" not in caplog.text
    if not denied:
        assert all(any(name.startswith(each) for name in gcs.objects) for each in gcs.folders)


@long
def test_the_folders_of_a_data_lake_account_go_with_their_checkpoint(azure, save):
    folder = opened(locate(f"az://{azure.container_name}/job"), keep=1)
    save(folder, 1)
    for name in {each[: at.start()] for each in azure.list_blob_names() for at in re.finditer("/", each)}:
        azure.upload_blob(name, b"", metadata={"hdi_isfolder": "true"})  # the emulator makes none
    assert resumed(folder.path) == (1, 1)
    save(opened(folder.path, keep=1), 2)
    assert not [each for each in azure.list_blob_names() if named(1)[0] in each]


@long
def test_a_rapid_bucket_is_refused_before_anything_is_written(gcs):
    url = gcs.reset(hierarchical=True, location="zone")
    result = CliRunner().invoke(main, ["run", "--checkpoint", url, "--no-python", "true"])
    assert result.exit_code == 2 and "Rapid (zonal) bucket" in result.output
    with pytest.raises(NoBucketError, match="Give a regional bucket"):
        (locate(url) / "file").write_bytes(b"x")
    assert not gcs.objects


@long
def test_a_missing_bucket_or_container_is_no_empty_folder(gcs, azure, azurite, monkeypatch):
    as_owner = f"DefaultEndpointsProtocol=http;AccountName={ACCOUNT};AccountKey={KEY};BlobEndpoint={azurite}"
    monkeypatch.setenv("AZURE_STORAGE_CONNECTION_STRING", as_owner)
    for url in (gcs.reset().replace(gcs.bucket, "absent"), "az://absent/job"):
        for look in (locate(url).names, (locate(url) / "file").size):
            with pytest.raises(NoBucketError, match="there is no bucket 'absent'"):
                look()


@long
def test_a_folder_without_rights_is_no_empty_folder_and_its_error_has_no_signature(gcs, azure):
    other = azure.url.replace(azure.container_name, "other")
    type(azure).from_container_url(other, {"account_name": ACCOUNT, "account_key": KEY}).create_container()
    for url in (gcs.reset(scope="other/"), "az://other/job"):
        with pytest.raises(PermissionError):
            (locate(url) / "file").size()
        with pytest.raises(CheckpointError, match="no checkpoint can be written") as refusal:
            Folder(locate(url), "run").take()
        assert "sig=" not in str(refusal.value)
