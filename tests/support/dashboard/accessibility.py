"""Whether everybody can use a page: the findings of axe-core, and the contrast of its texts."""

from importlib.resources import files

from tests.support.dashboard.browser import Page

# For each text on the page, the contrast between its colour and the background (WCAG 2.1).
# axe-core gives no verdict on text in a drawing, or under another element.
_CONTRASTS = """(() => {
  const canvas = document.createElement('canvas').getContext('2d', { willReadFrequently: true })
  const rgba = colour => {
    canvas.clearRect(0, 0, 1, 1)
    canvas.fillStyle = colour
    canvas.fillRect(0, 0, 1, 1)
    return [...canvas.getImageData(0, 0, 1, 1).data]
  }
  const light = ([r, g, b]) => [r, g, b].map(c => c / 255)
    .map(c => (c <= 0.03928 ? c / 12.92 : ((c + 0.055) / 1.055) ** 2.4))
    .reduce((sum, c, i) => sum + c * [0.2126, 0.7152, 0.0722][i], 0)
  const behind = element => {
    for (let at = element; at; at = at.parentElement) {
      const colour = rgba(getComputedStyle(at).backgroundColor)
      if (colour[3] === 255) return colour
    }
    return [255, 255, 255]
  }
  const found = []
  const texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT)
  while (texts.nextNode()) {
    const element = texts.currentNode.parentElement
    if (!texts.currentNode.data.trim() || !element.checkVisibility()) continue
    if (element.closest('script, style, noscript')) continue
    const style = getComputedStyle(element)
    const colour = rgba(element instanceof SVGElement ? style.fill : style.color)
    const [high, low] = [light(colour), light(behind(element))].sort((a, b) => b - a)
    found.push([(high + 0.05) / (low + 0.05), texts.currentNode.data.trim()])
  }
  return found
})()"""
_FINDINGS = """axe.run(%s).then(({ violations }) => violations.flatMap(
  ({ id, impact, nodes }) => nodes.map(node => `${impact} ${id}: ${node.html.slice(0, 200)}`)))"""
_OPTIONS = {  # the themes differ only in their colours
    "light": "{ resultTypes: ['violations'] }",
    "dark": "{ resultTypes: ['violations'], runOnly: ['color-contrast', 'link-in-text-block'] }",
}


def obstacles(page: Page) -> list[str]:
    """What is wrong with the page as it is now, in the light theme and in the dark one."""
    if not page.run("'axe' in window"):
        page.run(files("axe_core_python").joinpath("axe.min.js").read_text() + ";0")
    found = []
    for theme, options in _OPTIONS.items():
        page.run(f"document.documentElement.dataset.theme = {theme!r}")
        faint = [f"contrast: {text}" for ratio, text in page.run(_CONTRASTS) if ratio < 4.5]
        found += [f"{theme}: {each}" for each in page.run(_FINDINGS % options) + faint]
    page.run("delete document.documentElement.dataset.theme")
    return found
