"""Settings that are valid but probably not what was meant get a warning, from --check-config and in the log."""

import json
import signal
import subprocess

import pytest
from conftest import BUILD, DaemonProcess

SUSPICIOUS = [
    *(
        ("checkpoint", f"{key}-age", value)
        for key in ("ended", "unnamed")
        for value in ("180", "90", "86400", "1.5", "1e6", "6M", "6m", "6 M", "1d6M", "2000m", "30s", "10min", "6ms")
    ),
    *(
        ("checkpoint", f"{key}-max", value)
        for key in ("ended", "unnamed")
        for value in ("500", "500000", "500000000000", "1e12", "500B", "500K", "500M", "0.5G")
    ),
]
CLEAR = [
    *(
        ("checkpoint", f"{key}-age", value)
        for key in ("ended", "unnamed")
        for value in ("0", "0d", "180d", "26w", "12h", "1h30min", "90 days")
    ),
    *(
        ("checkpoint", f"{key}-max", value)
        for key in ("ended", "unnamed")
        for value in ("0", "1G", "500GB", "2TiB", "4096M")
    ),
    *(("checkpoint", "checkpoint-interval", value) for value in ("0", "10s", "10m", "600")),
    ("daemon", "stop-timeout", "20"),
    *(("limits", "memory-max", value) for value in ("64M", "1%", "17179869184")),
    ("limits", "memory-max-per-user", "1%"),
]


def emad(*arguments):
    return subprocess.run([BUILD / "emad", *arguments], capture_output=True, text=True, check=False)


def warnings_of(*arguments):
    return json.loads(emad("--print-config", "--json", *arguments).stdout)["doubts"]


@pytest.mark.parametrize(("section", "key", "value"), SUSPICIOUS + CLEAR)
def test_only_suspicious_values_get_a_warning(tmp_path, section, key, value):
    count = int((section, key, value) in SUSPICIOUS)
    file = tmp_path / "emad.conf"
    file.write_text("")
    assert len(warnings_of("--config", file, f"--{key}", value)) == count
    file.write_text(f"[{section}]\n{key}={value}\n")
    warnings = warnings_of("--config", file)
    assert len(warnings) == count
    assert all(warning.startswith(f"{file}:2: ") and key in warning for warning in warnings)
    checked = emad("--check-config", file)
    assert checked.returncode == 0
    assert checked.stderr.splitlines() == [f"emad: {warning}" for warning in warnings]


def test_the_log_has_the_warning_at_startup_and_after_a_reload(tmp_path):
    process = DaemonProcess(tmp_path, "[checkpoint]\nended-age=180\n")
    process.start()
    try:
        process.logged(warnings_of("--config", process.configuration)[0])
        process.configuration.write_text("[checkpoint]\nended-age=6M\n")
        process.signal(signal.SIGHUP)
        process.logged(warnings_of("--config", process.configuration)[0])
    finally:
        process.kill()


@pytest.mark.parametrize(("token", "mode"), [("t" * 32, 0o666), ("t" * 32, 0o604), ("short", 0o600), (None, 0)])
def test_check_config_refuses_the_http_token_that_the_start_refuses(tmp_path, token, mode):
    file, settings = tmp_path / "http.token", tmp_path / "emad.conf"
    settings.write_text(f"[http]\nhttp-listen=127.0.0.1:0\nhttp-token-file={file}\n")
    if token is not None:
        file.write_text(token)
        file.chmod(mode)
    checked = emad("--check-config", settings)
    assert checked.returncode == 78 and f"http-token-file={file}" in checked.stderr
    started = emad("--config", settings, "--runtime-dir", tmp_path / "run")
    assert started.returncode != 0 and checked.stderr.removeprefix("emad: ").strip() in started.stderr
    file.write_text("t" * 32)
    file.chmod(0o640)
    checked = emad("--check-config", settings)
    assert (checked.returncode, checked.stderr) == (0, "")
