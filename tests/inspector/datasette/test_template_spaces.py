"""Pages escape a space at either end of a value, so no template may put one there."""

from jinja2 import nodes

from inspect_db.datasette.responses import environment


def list_literals_at(node, end):
    """Return the literal texts that can be at one end (0 or -1) of the value of an expression."""
    match node:
        case nodes.Const(value=str(text)):
            return [text]
        case nodes.CondExpr(expr1=one, expr2=other) | nodes.Or(left=one, right=other):
            return list_literals_at(one, end) + list_literals_at(other, end)
        case nodes.Concat(nodes=parts):
            return list_literals_at(parts[end], end)
    return []


def test_no_printed_expression_begins_or_ends_with_a_space():
    jinja = environment()
    found = [
        (name, node.lineno)
        for name in jinja.list_templates()
        for output in jinja.parse(jinja.loader.get_source(jinja, name)[0]).find_all(nodes.Output)
        for node in output.nodes
        for end in (0, -1)
        if any(text and text[end] == " " for text in list_literals_at(node, end))
    ]
    assert found == []
