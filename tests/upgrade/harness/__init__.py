"""Runs Kodiak on a fixture. Shared by the capture script and the tests."""
