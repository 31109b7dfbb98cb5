"""Measures the peak memory use of a node, through Linux's /proc."""

from pathlib import Path


class MemoryMonitor:
    """Compares the peak resident set size (RSS) of a process with its RSS at construction."""

    def __init__(self, pid: int) -> None:
        self._proc_directory = Path(f"/proc/{pid}")
        # Writing 5 resets the peak RSS; see proc(5).
        (self._proc_directory / "clear_refs").write_text("5")
        self._baseline_kib = self._read_kib("VmRSS")

    @property
    def peak_growth_mib(self) -> int:
        return (self._read_kib("VmHWM") - self._baseline_kib) // 1_024

    def _read_kib(self, field: str) -> int:
        lines = (self._proc_directory / "status").read_text().splitlines()
        return next(int(line.split()[1]) for line in lines if line.startswith(field))
