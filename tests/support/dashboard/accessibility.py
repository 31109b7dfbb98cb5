"""Accessibility checks for a web page: the axe-core rules, and text contrast."""

from importlib.resources import files

from playwright.sync_api import Page

_MIN_CONTRAST_RATIO = 4.5  # WCAG 2.1, level AA.
# axe-core does not rate text inside an SVG or behind another element, so measure all text here.
_MEASURE_CONTRASTS = """() => {
  const canvas = document.createElement('canvas').getContext('2d', { willReadFrequently: true })
  const rgba = colour => {
    canvas.clearRect(0, 0, 1, 1)
    canvas.fillStyle = colour
    canvas.fillRect(0, 0, 1, 1)
    return [...canvas.getImageData(0, 0, 1, 1).data]
  }
  const luminance = ([r, g, b]) => [r, g, b].map(c => c / 255)
    .map(c => (c <= 0.03928 ? c / 12.92 : ((c + 0.055) / 1.055) ** 2.4))
    .reduce((sum, c, i) => sum + c * [0.2126, 0.7152, 0.0722][i], 0)
  const background = element => {
    for (let ancestor = element; ancestor; ancestor = ancestor.parentElement) {
      const colour = rgba(getComputedStyle(ancestor).backgroundColor)
      if (colour[3] === 255) return colour
    }
    return [255, 255, 255]
  }
  const contrasts = []
  const texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT)
  while (texts.nextNode()) {
    const element = texts.currentNode.parentElement
    if (!texts.currentNode.data.trim() || !element.checkVisibility()) continue
    if (element.closest('script, style, noscript')) continue
    const style = getComputedStyle(element)
    const colour = rgba(element instanceof SVGElement ? style.fill : style.color)
    const [high, low] = [luminance(colour), luminance(background(element))].sort((a, b) => b - a)
    contrasts.push([(high + 0.05) / (low + 0.05), texts.currentNode.data.trim()])
  }
  return contrasts
}"""
_RUN_AXE = """async options => (await axe.run(options)).violations.flatMap(
  ({ id, impact, nodes }) => nodes.map(node => `${impact} ${id}: ${node.html.slice(0, 200)}`))"""
# The themes differ only in their colours, so the dark theme needs only the colour rules.
_AXE_OPTIONS_BY_THEME = {
    "light": {"resultTypes": ["violations"]},
    "dark": {"resultTypes": ["violations"], "runOnly": ["color-contrast", "link-in-text-block"]},
}


def find_violations(page: Page) -> list[str]:
    """Return the page's accessibility violations in the light and dark themes."""
    if not page.evaluate("'axe' in window"):
        # The dashboard's Content Security Policy would block `add_script_tag`.
        page.evaluate(files("axe_core_python").joinpath("axe.min.js").read_text())
    violations = []
    for theme, options in _AXE_OPTIONS_BY_THEME.items():
        page.evaluate("theme => { document.documentElement.dataset.theme = theme }", theme)
        violations += [f"{theme}: {message}" for message in page.evaluate(_RUN_AXE, options)]
        for ratio, text in page.evaluate(_MEASURE_CONTRASTS):
            if ratio < _MIN_CONTRAST_RATIO:
                violations.append(f"{theme}: contrast: {text}")
    page.evaluate("delete document.documentElement.dataset.theme")
    return violations
