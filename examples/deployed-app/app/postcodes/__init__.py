"""Post offices learn to read digits, each from its own scans."""
