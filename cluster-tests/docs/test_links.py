"""Every reference to a page resolves: links, the index, the book, and messages and comments in the code."""

import os
import re
import subprocess
from pathlib import Path

ROOT = Path(__file__).parents[2]
# Matches a page, optionally with one of its sections: docs/operating/operations.md, "Restore"
MENTION = re.compile(r'(docs/[\w/.-]+\.md)(?:#([\w-]+)|`?,?\s+\(?\\?"([A-Z][^"]*?)\\?")?')


def files():
    for directory, directories, names in os.walk(ROOT):
        directories[:] = [name for name in directories if name not in (".git", "target", "__pycache__")]
        yield from (Path(directory, name) for name in names)


def follow_links(pages, *options):
    """Checks the links of these pages. A linked directory needs a README, because the book and the package cannot show a directory."""
    lychee = subprocess.run(["lychee", "--offline", "--no-progress", "--include-fragments", *options, *pages], capture_output=True, text=True)
    assert pages and lychee.returncode == 0, lychee.stdout + lychee.stderr


def test_links_and_anchors_exist():
    follow_links([file for file in files() if file.suffix == ".md"], "--index-files", "README.md")


def test_links_and_anchors_exist_in_the_book():
    book = Path(os.environ["BOOK"])
    follow_links([page for page in book.rglob("*.html") if page.name != "404.html"], "--index-files", "index.html")
    assert "careless" in next(book.glob("searchindex*.js")).read_text(), "the search does not know the tutorial"


def test_each_page_is_in_the_index():
    index = ROOT / "docs/README.md"
    listed = {(index.parent / link).resolve() for link in re.findall(r"^ *- \[.*?\]\((.*?)\)", index.read_text(), re.MULTILINE)}
    assert {*index.parent.rglob("*.md")} - {index} - listed == set()


def test_pages_and_sections_that_the_code_names_exist():
    missing = []
    for file in files():
        # Join Rust strings that continue on the next line, and drop URLs, which name external
        # pages.
        text = re.sub(r"\\\n *|https?://\S+", "", file.read_text(errors="replace"))
        for page, anchor, title in MENTION.findall(text):
            if not (ROOT / page).exists():
                missing.append(f"{file}: {page}")
                continue
            titles = re.findall(r"^#+ (.*)", (ROOT / page).read_text(), re.MULTILINE)
            anchors = [re.sub(r"[^\w -]", "", it).lower().replace(" ", "-") for it in titles]
            if title and title not in titles or anchor and anchor not in anchors:
                missing.append(f"{file}: {page}, {title or anchor}")
    assert not missing, "\n".join(missing)
