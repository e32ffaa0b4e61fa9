"""A headless Chromium, driven over its DevTools pipe, with real key and mouse events."""

from __future__ import annotations

import json
import os
import select
import shutil
import subprocess
from base64 import b64decode
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

LIMIT_S = 120
OFFLINE = ("--disable-quic", "--disable-background-networking", "--disable-component-update", "--disable-sync")


class Tab:
    """One tab. `events` has what the browser has reported since the last `open`."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        assert process.stdin and process.stdout
        self._input, self._output, self._unread = process.stdin, process.stdout, b""
        self._session: dict[str, Any] = {}
        self.events: list[dict[str, Any]] = []
        self._create()

    def _create(self) -> None:
        self._target = self.call("Target.createTarget", url="about:blank")
        self._session = self.call("Target.attachToTarget", **self._target, flatten=True)
        for domain in ("Page", "Runtime", "Network"):
            self.call(f"{domain}.enable")

    def renew(self) -> None:
        """Close the tab, and go on in a new one, which has the usual size and no history."""
        self._session = {}
        self.call("Target.closeTarget", **self._target)
        self._create()
        self.events.clear()

    def _receive(self) -> dict[str, Any]:
        while b"\0" not in self._unread:
            assert select.select([self._output], [], [], LIMIT_S)[0], "the browser does not answer"
            part = self._output.read(1 << 16)
            assert part, "the browser has ended"
            self._unread += part
        message, _, self._unread = self._unread.partition(b"\0")
        return dict(json.loads(message))

    def call(self, method: str, **params: Any) -> dict[str, Any]:
        self._input.write(json.dumps({"id": 1, "method": method, "params": params, **self._session}).encode() + b"\0")
        while "id" not in (message := self._receive()):
            self.events.append(message)
        assert "result" in message, message
        return dict(message["result"])

    def event_params(self, method: str) -> list[dict[str, Any]]:
        return [event["params"] for event in self.events if event["method"] == method]

    def open(self, file: Path, fragment: str = "") -> None:
        """Load a page, and wait until its log browser, if it has one, has unpacked its entries."""
        self.call("Page.setLifecycleEventsEnabled", enabled=True)
        self.events.clear()
        loaded = ("load", self.call("Page.navigate", url=file.as_uri() + fragment)["loaderId"])
        while all((event["name"], event["loaderId"]) != loaded for event in self.event_params("Page.lifecycleEvent")):
            self.events.append(self._receive())
        assert not self.event_params("Runtime.exceptionThrown"), self.event_params("Runtime.exceptionThrown")
        self.value(
            "window.browser?.ariaBusy === 'true' && new Promise((done, fail) => {"
            "browser.addEventListener('ready', () => done()); onerror = fail; })"
        )

    def value(self, script: str) -> Any:
        found = self.call("Runtime.evaluate", expression=script, awaitPromise=True, returnByValue=True)
        assert "exceptionDetails" not in found, found
        return found["result"].get("value")

    def text(self, selector: str) -> str:
        """The visible words of an element, separated by single spaces."""
        return " ".join(self.value(f"document.querySelector({selector!r}).innerText").split())

    def click(self, selector: str) -> None:
        found = f"document.querySelector({selector!r})"
        self.value(f"{found}.scrollIntoView({{block: 'center'}})")
        self.value("new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done)))")
        box = self.value(f"{found}.getBoundingClientRect().toJSON()")
        x, y = box["x"] + box["width"] / 2, box["y"] + box["height"] / 2
        for kind in ("mousePressed", "mouseReleased"):
            self.call("Input.dispatchMouseEvent", type=kind, x=x, y=y, button="left", clickCount=1)

    def drag(self, selector: str, begin: float, end: float) -> None:
        """Drag across an element, between two shares of its width."""
        box = self.value(f"document.querySelector({selector!r}).getBoundingClientRect().toJSON()")
        for kind, share in (("mousePressed", begin), ("mouseMoved", end), ("mouseReleased", end)):
            x, y = box["x"] + share * box["width"], box["y"] + box["height"] / 2
            self.call("Input.dispatchMouseEvent", type=kind, x=x, y=y, button="left", clickCount=1)

    def resize(self, width: int, height: int) -> None:
        self.call("Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=False)

    def screenshot(self) -> bytes:
        """The window as a PNG file."""
        return b64decode(self.call("Page.captureScreenshot")["data"])

    def press(self, *keys: str) -> None:
        for key in keys:
            self.call("Input.dispatchKeyEvent", type="keyDown", key=key, **({"text": key} if len(key) == 1 else {}))


@contextmanager
def chromium(profile: Path) -> Iterator[Tab]:
    """Skips the test if Chromium is not installed."""
    program = shutil.which("chromium") or pytest.skip("chromium is not installed")
    options = ["--headless", "--disable-gpu", "--no-first-run", "--window-size=1400,1000", "--remote-debugging-pipe"]
    options += [*OFFLINE, f"--user-data-dir={profile}", *["--no-sandbox"] * (os.geteuid() == 0)]
    command = ["sh", "-c", 'exec "$@" 3<&0 4>&1 </dev/null >/dev/null 2>&1', "sh", program, *options, "about:blank"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as process:
        try:
            yield Tab(process)
        finally:
            process.terminate()
            try:
                process.wait(LIMIT_S)
            finally:
                process.kill()
