"""An mdBook preprocessor that makes links to the rest of the repository work in the book.

Pages link to source files and folders by relative paths, but mdBook only renders the chapters in
SUMMARY.md. The repository has no fixed URL to send readers to instead. So each linked file or
folder becomes a page of an appendix, and the links are rewritten to lead there. book.css keeps
those pages out of the sidebar.
"""

import json
import os
import re
import sys
from pathlib import Path

DOCS = Path(__file__).resolve().parent
ROOT = DOCS.parent
# `.ci/book --api` puts the API docs at this place in the book.
API = DOCS / "api"
# Code is matched so that anything in it that looks like a link is skipped.
CODE_OR_LINK = re.compile(r"```.*?```|`[^`]*`|\]\((?!\w+://)(?P<path>[^)#]+)", re.DOTALL)
IMAGES = {".png", ".svg"}


def main():
    _context, book = json.load(sys.stdin)
    pages = {(DOCS / page["path"]).resolve(): page for page in chapters(book["items"])}
    listed = set(pages)
    unvisited = list(pages)
    while unvisited:
        source = unvisited.pop()
        for target in rewrite_links(source, pages[source]) - pages.keys():
            pages[target] = chapter(name(target), render(target), location(target))
            unvisited.append(target)

    linked = [pages[path] for path in sorted(pages.keys() - listed)]
    book["items"] += ["Separator", *({"Chapter": page} for page in [index(linked), *linked])]
    json.dump(book, sys.stdout)


def index(pages):
    """Returns the first page of the appendix, which lists the others."""
    entries = "\n".join(f"- [`{page['name']}`](../{page['path']})" for page in pages)
    content = f"# Linked files\n\nThe book links to these parts of the repository.\n\n{entries}\n"
    return chapter("Linked files", content, "repository/index.md")


def chapters(items):
    for item in items:
        if "Chapter" in item:
            yield item["Chapter"]
            yield from chapters(item["Chapter"]["sub_items"])


def rewrite_links(source, page):
    """Moves a page to its location in the book, and returns the paths that need pages too."""
    page["path"] = location(source)
    targets = set()

    def rewrite(match):
        if not match["path"]:
            return match[0]
        if API in (source.parent / match["path"]).resolve().parents:
            return match[0]
        target = (source.parent / match["path"]).resolve(strict=True)
        if target.suffix not in IMAGES:
            targets.add(target)
        link = os.path.relpath(location(target), Path(page["path"]).parent)
        return "](" + Path(link).as_posix()

    if source.suffix == ".md" or source.is_dir():
        page["content"] = CODE_OR_LINK.sub(rewrite, page["content"])
    return targets


def location(path):
    """Returns the path in the book of a file or folder of the repository."""
    if path == ROOT / "README.md":
        return "index.md"
    if DOCS in path.parents and path.suffix in IMAGES | {".md"}:
        return path.relative_to(DOCS).as_posix()
    # Web servers often hide folders such as `.ci`.
    return "repository/" + name(path).replace(".", "-") + ".md"


def render(path):
    if path.is_dir():
        entries = sorted(entry.name for entry in path.glob("[!._]*"))
        body = "\n".join(f"- [`{entry}`]({path.name}/{entry})" for entry in entries)
    elif path.suffix == ".md":
        return path.read_text(encoding="utf-8")
    else:
        # The fence is longer than those in the file's own comments.
        body = f"`````{path.suffix[1:] or 'text'}\n{path.read_text(encoding='utf-8')}\n`````"
    return f"# `{name(path)}`\n\n{body}\n"


def name(path):
    return path.relative_to(ROOT).as_posix()


def chapter(title, content, path):
    return {"name": title, "content": content, "path": path, "sub_items": [], "parent_names": []}


# mdBook first asks whether we support its renderer, and takes success as a yes.
if sys.argv[1:2] != ["supports"]:
    main()
