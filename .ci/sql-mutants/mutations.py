"""Finds the ways to mutate SQL: drop a row lock, drop a condition, or move a bound by one.

An edit is `(start, end, replacement)`. We drop a condition by making it constant, so that the
statement keeps its parameters and the edits of several mutants can be combined.
"""

import re

TOKEN = re.compile(
    r"""--[^\n]*|/\*.*?\*/|'(?:[^']|'')*'|"[^"]*"|[$?]?\w+\$?|[-<>=!@#:|]+|\S""", re.S
)
ROW_LOCK = re.compile(r"FOR\s+(NO KEY |KEY )?(UPDATE|SHARE)( OF \w+)?(\s+SKIP LOCKED)?")
MOVED_BOUNDS = {"<": "<=", "<=": "<", ">": ">=", ">=": ">"}
# Tokens that end an expression.
SEPARATORS = set(
    """, ; := => AS BEGIN BY CROSS DO ELSE ELSIF EXCEPT FOR FROM GROUP HAVING IF INTO JOIN LEFT LIMIT LOOP
    OFFSET ON ORDER PERFORM RETURN RETURNING SELECT SET THEN UNION WHEN WHERE WHILE WINDOW $function$""".split()
)
PREDICATES = {"WHERE", "HAVING", "ON", "WHEN", "IF", "ELSIF", "WHILE", "("}


def expressions(words):
    """Yields each expression's boundaries: the token before it, its ANDs and ORs, and the token after it."""
    stack = [("", [-1])]
    for at, word in enumerate(words):
        opener, bounds = stack[-1]
        if word in ("(", "[", "CASE"):
            stack.append((word, [at]))
        elif word in (")", "]") or (word, opener) == ("END", "CASE"):
            yield stack.pop()[1] + [at]
        elif word == "BETWEEN":
            stack.append((word, [at]))
        elif (word, opener) == ("AND", "BETWEEN"):
            stack.pop()
        elif word in ("AND", "OR"):
            bounds.append(at)
        elif word in SEPARATORS and words[at - 1] != "DISTINCT":
            yield bounds + [at]
            stack[-1] = (opener, [at])


def sites(sql, start, end):
    """Yields the kind, description and edits of each mutation in a part of `sql`.

    A description is the clause with a little context, so copies of a shared fragment get the same one.
    """
    tokens = [t for t in TOKEN.finditer(sql, start, end) if not t[0].startswith(("--", "/*"))]
    words = [token[0] for token in tokens] + [";"]

    def describe(first, last, start, end):
        before, after = sql[tokens[max(first, 0)].start() : start], sql[end : tokens[last].end()]
        return " ".join(f"{before}«{sql[start:end]}»{after}".replace('"alkstore".', "").split())

    clauses = list(expressions(words))
    for bounds in clauses:
        keyword = words[bounds[0]]
        is_filter = keyword in ("WHERE", "HAVING") or (keyword, words[bounds[-1]]) == ("WHEN", "BEGIN")
        names_index = words[bounds[-1]] == "DO"
        if names_index or not (is_filter or keyword in PREDICATES and len(bounds) > 2):
            continue
        for left, right in zip(bounds, bounds[1:]):
            if words[left + 1 : right] in (["true"], ["false"], ["0"], ["1"]):
                continue
            operators = words[left], words[right]
            constant = "false AND" if "OR" in operators and "AND" not in operators else "true OR"
            start, end = tokens[left + 1].start(), tokens[right - 1].end()
            edits = [(start, start, f"({constant} ("), (end, end, "))")]
            yield "condition", describe(bounds[0] - 8, bounds[-1] - 1, start, end), edits
    for at, token in enumerate(tokens):
        if moved := MOVED_BOUNDS.get(token[0]):
            bounds = next(bounds for bounds in clauses if bounds[0] < at < bounds[-1])
            yield "bound", describe(bounds[0] - 8, bounds[-1] - 1, *token.span()), [(*token.span(), moved)]
        elif lock := ROW_LOCK.match(sql, token.start()):
            yield "lock", describe(at - 30, at, *lock.span()), [(*lock.span(), "")]


def apply(sql, edits):
    for start, end, replacement in sorted(edits, reverse=True):
        sql = sql[:start] + replacement + sql[end:]
    return sql
