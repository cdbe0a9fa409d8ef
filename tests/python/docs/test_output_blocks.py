"""The comparison of a page's output blocks with what was printed notices wrong numbers."""

from pathlib import Path

import pytest
from pages import missing_output


@pytest.mark.parametrize(
    ("paragraph", "shown", "printed", "is_right"),
    [
        ("It prints:", "error 0.031", "error  0.032", True),
        ("It prints:", "error 0.031", "error 0.033", False),
        ("It prints:", "error 0.031", "error -0.031", False),
        ("It prints:", "loss 0.00699985.", "loss 0.00699991.", True),
        ("It prints:", "loss 0.00699985.", "loss 0.00709985.", False),
        ("It prints:", "both are 0.6.0", "both are 0.5.0", False),
        ("The numbers\nvary:", "step 50: 0.085037", "step 50: 0.092768", True),
        ("The numbers vary:", "step 50: 0.085037", "step 60: 0.085037", False),
        ("The numbers vary.\n\nThis prints:", "step 50: 0.085037", "step 50: 0.092768", False),
    ],
)
def test_numbers_are_compared(tmp_path: Path, paragraph: str, shown: str, printed: str, is_right: bool) -> None:
    (tmp_path / "page.md").write_text(f"# Page\n\n{paragraph}\n\n```output\n{shown}\n...\n```\n")
    assert missing_output(tmp_path / "page.md", None, printed) == ([] if is_right else [shown])
