"""One test for each report, with the kind of fault that the report names. Each imports its package from
`PYTHONPATH`."""

import asyncio
import io
import json
import logging
import os
import subprocess
from importlib import import_module
from pathlib import Path

from shardkv.testing import check_crashes

OLD, NEW = "old" * 200, "new" * 200
EVENT = "BEGIN:VCALENDAR\nVERSION:2.0\nBEGIN:VEVENT\n"
EVENT += "UID:{0}\nDTSTART:20200101T100000Z\nSUMMARY:{0}\nEND:VEVENT\nEND:VCALENDAR\n"


def check_old_or_new(save, load, folder, kind):
    """Replace a value. The old one or the new one must be left, and the new one after a return."""

    def check(returned):
        assert load() in ([NEW] if returned else [OLD, NEW]), "the value is lost"

    check_crashes(lambda: save(NEW), setup=lambda: save(OLD), check=check, folder=folder, kinds=kind)


def test_radicale(tmp_path):
    radicale, config = import_module("radicale"), import_module("radicale.config")

    def ask(method, path, body=""):
        if radicale.VERSION.startswith("1."):
            import_module("radicale.storage.filesystem").FOLDER = str(tmp_path)
            app = radicale.Application()
        else:
            settings = config.load(extra_config={"storage": {"filesystem_folder": str(tmp_path)}})
            app = radicale.Application(settings, logging.root)
        request = {"REQUEST_METHOD": method, "PATH_INFO": path, "CONTENT_LENGTH": len(body)}
        return b"".join(app({**request, "wsgi.input": io.BytesIO(body.encode())}, lambda *_: None)).decode()

    def setup():
        ask("MKCALENDAR", "/calendar/", '<mkcalendar xmlns="urn:ietf:params:xml:ns:caldav"/>')
        ask("PUT", "/calendar/old.ics", EVENT.format("old"))

    def check(returned):
        text = ask("GET", "/calendar/")
        assert "UID:old" in text and ("UID:new" in text or not returned), "an event is lost"

    check_crashes(
        lambda: ask("PUT", "/calendar/new.ics", EVENT.format("new")), setup=setup, check=check, folder=tmp_path
    )


def test_zarr(tmp_path):
    zarr, path = import_module("zarr"), tmp_path / "a.zarr"
    old, new = list(range(500)), list(range(0, 3500, 7))
    zarr.create_array(path, shape=(500,), chunks=(500,), dtype="i8")[:] = old

    def write():
        zarr.open_array(path)[:] = new

    check_crashes(write, check=lambda: zarr.open_array(path)[:].tolist() in (old, new), folder=tmp_path, kinds="kill")


def test_cachecontrol(tmp_path):
    cache = import_module("cachecontrol.caches").SeparateBodyFileCache

    def check():
        file = cache(str(tmp_path)).get_body("key")
        assert file is None or file.read() == NEW.encode(), "the cache has a wrong body"

    check_crashes(
        lambda: cache(str(tmp_path)).set_body("key", NEW.encode()), check=check, folder=tmp_path, kinds="kill"
    )


def test_pickledb(tmp_path):
    pickledb = import_module("pickledb")

    def load():
        return pickledb.load("db", False) if hasattr(pickledb, "load") else pickledb.PickleDB("db")

    def save(text):
        (db := load()).set("key", text)
        db.dump() if hasattr(db, "dump") else db.save()

    check_old_or_new(save, lambda: load().get("key"), tmp_path, "interrupt")


def test_click(tmp_path):
    click = import_module("click")

    def save(text):
        with click.open_file("settings", "w", atomic=True) as file:
            json.dump({"key": text}, file)

    check_old_or_new(save, lambda: json.loads(Path("settings").read_text())["key"], tmp_path, "interrupt")


def test_pip(tmp_path):
    cache, urls = import_module("pip._internal.cache").WheelCache, import_module("pip._internal.models.direct_url")

    def record():
        cache.record_download_origin(str(tmp_path), urls.DirectUrl(url="file:///a.tar.gz", info=urls.ArchiveInfo()))

    check_crashes(record, check=record, folder=tmp_path, kinds="disk-full")


def test_black(tmp_path):
    black, source = import_module("black"), tmp_path / "a.py"
    source.write_text(old := "".join(f"x{n}=[ {n},{n} ]\n" for n in range(60)))
    new = black.format_str(old, mode=black.Mode())

    def reformat():
        black.format_file_in_place(source, fast=True, mode=black.Mode(), write_back=black.WriteBack.YES)

    check_crashes(reformat, check=lambda: source.read_text() in (old, new), folder=tmp_path, kinds="disk-full")


def test_mitmproxy(tmp_path):
    names = ("exceptions", "io", "addons.save", "test.taddons", "test.tflow", "test.tutils")
    exceptions, flows, save, taddons, tflow, tutils = (import_module(f"mitmproxy.{name}") for name in names)

    def capture(acknowledge):
        asyncio.set_event_loop(asyncio.new_event_loop())  # this release expects Python to make one
        with taddons.context(addon := save.Save()) as context:
            context.configure(addon, save_stream_file="flows")
            for _ in range(3):
                # The default is an int, which this release no longer recognises as an `Optional[float]`.
                request, response = tutils.treq(timestamp_end=None), tutils.tresp(timestamp_end=None)
                flow = tflow.tflow(req=request, resp=response)
                # If the rest of a short write fitted into the file's buffer, Python would write it later.
                flow.response.content = b"x" * 3 * io.DEFAULT_BUFFER_SIZE
                try:
                    addon.response(flow)
                except OSError:  # mitmproxy logs this, and goes on
                    continue
                acknowledge(flow.id)
            addon.done()

    def check(returned, saved):
        found = []
        try:
            with Path("flows").open("rb") as file:
                found.extend(flow.id for flow in flows.FlowReader(file).stream())
        except FileNotFoundError, IndexError, exceptions.FlowReadException:  # half a record at the end does no harm
            pass
        assert not returned or set(saved) <= set(found), "a saved flow cannot be read"

    check_crashes(capture, check=check, folder=tmp_path, kinds="disk-full")


def test_happi(tmp_path):
    backend = import_module("happi.backends.json_db").JSONBackend
    backend(str(path := tmp_path / "db.json"), initialize=True).save("item", {"_id": "item"}, insert=True)

    def save(text):
        backend(str(path)).save("item", {"text": text}, insert=False)

    check_old_or_new(save, lambda: backend(str(path)).load()["item"]["text"], tmp_path, "interrupt")


def test_tinydb(tmp_path):
    tinydb = import_module("tinydb")

    def save(text):
        with tinydb.TinyDB("db.json") as db:
            db.update({"text": text, "padding": ""}) or db.insert({"text": text, "padding": "x" * 100})

    def load():
        with tinydb.TinyDB("db.json") as db:
            return db.all()[0]["text"]

    check_old_or_new(save, load, tmp_path, "interrupt")


def test_dictdatabase(tmp_path):
    ddb = import_module("dictdatabase")
    ddb.config.storage_directory = str(tmp_path)
    import_module("dictdatabase.locking").REMOVE_ORPHAN_LOCK_TIMEOUT = 0  # the check need not wait for a dead lock

    def save(text):
        ddb.at("db").create({"key": text}, force_overwrite=True)

    check_old_or_new(save, lambda: ddb.at("db").read()["key"], tmp_path, "kill")


def test_cpython(tmp_path):
    (tmp_path / "module.py").write_text(f"TEXT = {NEW!r}\n")

    def load():
        subprocess.run([os.environ["PYTHON_UNDER_TEST"], "-ES", "-c", "import module"], check=True)

    check_crashes(load, check=load, folder=tmp_path, kinds="disk-full")
