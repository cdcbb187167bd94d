"""Check of a topology's Flower app."""

from __future__ import annotations

from collections.abc import Generator

from hierfl.config import Config
from hierfl.deploy.doctor.finding import Finding, failed, ok, warning
from hierfl.deploy.stock_app.app import app_of, fingerprint
from hierfl.errors import ConfigError


def of(config: Config) -> Generator[Finding, None, str]:
    """Check that the app can be read here, and has its packages; return its fingerprint."""
    try:
        app = app_of(config)
        code = fingerprint(app.folder)
    except ConfigError as error:
        yield failed("app", error, "See `hierfl docs flower-apps`.")
        return ""
    if app.warnings:
        text = f"{'; '.join(app.warnings)}."
        yield warning("app", text, "Install these versions if the app fails.")
    else:
        yield ok("app", f"{app.folder} has its packages; its code is {code[:12]}")
    return code
