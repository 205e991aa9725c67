"""The version of this build. The package's metadata, the command line and telemetry all read it here."""

__version__ = "0.8.0"
