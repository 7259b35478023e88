"""Bar chart of CPU time per request, with one group per case and one bar per proxy."""

from collections.abc import Mapping

BAR, GAP, LEFT, WIDTH = 18, 22, 150, 420
COLOURS = {
    "accord": "#2563eb",
    "accord-pure": "#93b4f5",
    "nginx": "#6b7280",
    "haproxy": "#9ca3af",
    "caddy": "#d1d5db",
}
OTHER_BUILD_COLOUR = "#60a5fa"


def chart(cases: Mapping[str, Mapping[str, float]]) -> str:
    """Return an SVG. `cases` maps each case to the microseconds per request of each proxy."""
    pieces, y = [], GAP
    for title, costs in cases.items():
        pieces.append(f'<text x="0" y="{y}" font-weight="bold">{title}</text>')
        longest = max(costs.values())
        y += 8
        for name, cost in costs.items():
            width = round(WIDTH * cost / longest)
            middle = y + BAR - 5
            pieces += [
                f'<text x="{LEFT - 8}" y="{middle}" text-anchor="end">{name}</text>',
                f'<rect x="{LEFT}" y="{y}" width="{width}" height="{BAR - 3}" rx="2"'
                f' fill="{COLOURS.get(name, OTHER_BUILD_COLOUR)}"/>',
                f'<text x="{LEFT + width + 6}" y="{middle}">{cost:.1f}</text>',
            ]
            y += BAR
        y += GAP
    size = f'width="{LEFT + WIDTH + 60}" height="{y}"'
    style = 'font-family="system-ui, sans-serif" font-size="13" fill="#4b5563"'
    return f'<svg xmlns="http://www.w3.org/2000/svg" {size} {style}>\n' + "\n".join(pieces) + "\n</svg>\n"
