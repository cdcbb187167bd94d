"""Python runs this at its start: devices get one fixed secret, which gives each other noise."""

from hierfl.numerics import secret_noise

secret_noise.token_bytes = bytes
