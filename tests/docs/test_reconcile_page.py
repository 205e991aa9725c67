"""The step of docs/operations/reconciliation.md that a reader takes an hour after the outage."""

from __future__ import annotations

import re
from contextlib import closing
from datetime import datetime
from pathlib import Path

import pytest
from support.manual import read_page
from support.reader import Shell
from support.snippets import code_blocks

PAGE = read_page("operations/reconciliation.md")


@pytest.mark.slow
def test_a_complete_export_has_only_the_missing_payment_sent_again(tmp_path: Path) -> None:
    (shop,), (command,) = code_blocks(PAGE, "py"), code_blocks(PAGE, "sh")
    command = command.replace("2026-", "2020-")  # A period must lie in the past.
    (options,) = re.findall(r"options=\([^)]+\)", PAGE)
    outage = datetime.fromisoformat(re.findall(r"--complete-from (\S+)", command)[0]).timestamp() + 3600
    clock = f"import time; now = time.time; ago = now() - {outage}; time.time = lambda: now() - ago\n"
    with closing(Shell(tmp_path)) as shell:
        shell.enter(f"export EFFECTLOG_STORE=shop.db; {options}; echo id,reference,amount,status >export.csv")
        (tmp_path / "shop.py").write_text(clock + shop, encoding="utf-8")
        shell.enter("python shop.py outage")
        (tmp_path / "shop.py").write_text(shop, encoding="utf-8")
        plan = shell.enter(command)
        assert "Careful" in plan
        assert "2 applied, 1 not applied" in shell.enter(f"{command.strip()} --apply {plan.split()[-1]}")
        assert shell.enter("python shop.py").count("is paid") == 4
        assert re.findall(r"tr_A-(\d)", shell.enter("cat export.csv")) == ["1", "2", "3", "4"]
