"""Runs unmodified Flower apps over hierfl's link."""
