"""Match topic names against the patterns of consumer groups.

Source: docs/spec/consumer-metadata.md, section 4.
"""


def is_pattern(text: str) -> bool:
    """Does ``text`` have a wildcard? The name of a topic never has one."""
    return "*" in text or "?" in text


def topic_matches(pattern: str, topic: str) -> bool:
    """Check whether ``topic`` matches the topic name or pattern of a group.

    ``*`` matches any number of characters, and ``?`` matches exactly one character. Neither of them
    matches a newline. Patterns can come from malicious records, so matching never backtracks. The
    text between two stars is found with :meth:`str.find`.

    Source: docs/spec/consumer-metadata.md, section 4.
    """
    if pattern == topic:
        return True
    if not is_pattern(pattern):
        return False
    # Wildcards do not match newlines, so the lines are compared one by one.
    patterns = pattern.split("\n")
    lines = topic.split("\n")
    return len(patterns) == len(lines) and all(map(_matches_line, patterns, lines))


def is_subscribed_to(patterns: str, topic: str) -> bool:
    """Check whether a group that is registered for ``patterns`` consumes ``topic``.

    Later upstream releases register several patterns, separated by commas.
    """
    return any(topic_matches(pattern, topic) for pattern in patterns.split(","))


def _matches_line(pattern: str, line: str) -> bool:
    first, *pieces = pattern.split("*")
    if not pieces:
        return len(line) == len(first) and _matches_at(first, line, 0)
    last = pieces.pop()
    end = len(line) - len(last)
    if end < len(first) or not (_matches_at(first, line, 0) and _matches_at(last, line, end)):
        return False
    position = len(first)
    for piece in pieces:  # the first match leaves the most characters for later pieces
        if piece:
            position = _find_piece(piece, line, position, end)
            if position < 0:
                return False
            position += len(piece)
    return True


def _matches_at(piece: str, line: str, position: int) -> bool:
    """Check whether ``line`` matches ``piece`` at ``position``. ``piece`` contains no star."""
    if "?" not in piece:
        return line.startswith(piece, position)
    for literal in piece.split("?"):
        if not line.startswith(literal, position):
            return False
        position += len(literal) + 1
    return position - 1 <= len(line)


def _find_piece(piece: str, line: str, start: int, end: int) -> int:
    """Return the first position of ``piece`` in ``line[start:end]``, or -1."""
    if "?" not in piece:
        return line.find(piece, start, end)
    if end - start < len(piece):
        return -1
    # Search for the longest part without a wildcard, and check the whole piece at each match.
    anchor = max(piece.split("?"), key=len)
    anchor_index = piece.index(anchor)
    stop = end - len(piece) + anchor_index + len(anchor)
    position = line.find(anchor, start + anchor_index, stop)
    while position >= 0:
        if _matches_at(piece, line, position - anchor_index):
            return position - anchor_index
        position = line.find(anchor, position + 1, stop)
    return -1
