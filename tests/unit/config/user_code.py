"""A user's tasks and codec with traits that conflict; apart, because tasks import PyTorch."""

from __future__ import annotations

import hierfl
from hierfl.codecs import CODECS


class OwnTokens(hierfl.NextToken):
    pass


class OwnRegression(hierfl.Regression):
    pass


class OwnSigns(CODECS["sign"]):
    pass


class OwnSequences(hierfl.NextToken):
    def form(self, facts):
        return hierfl.Regression.form(self, facts)
