// DOM helpers. Strings are always inserted as text, never parsed as HTML.

export const $ = id => document.getElementById(id)

// `selector` is a tag name with optional classes, such as `p.muted`.
export function createElement(selector, children = [], properties = {}) {
  const [tag, ...classes] = selector.split('.')
  const element = Object.assign(document.createElement(tag), properties)
  if (classes.length) element.className = classes.join(' ')
  element.append(...[children].flat())
  return element
}

export const link = (children, href) => createElement('a', children, { href })
export const button = (text, onclick, style = '') => createElement(`button${style}`, text, { type: 'button', onclick })

export function detailsList(pairs) {
  const items = pairs.map(([name, value]) =>
    createElement('div', [createElement('dt', name), createElement('dd', value)]),
  )
  return createElement('dl.details', items)
}

export const headerRow = names =>
  createElement(
    'tr',
    names.map(name => createElement('th', name, { scope: 'col' })),
  )

export function row([heading, ...cells]) {
  const headingCell = createElement('th', heading, { scope: 'row' })
  return createElement('tr', [headingCell, ...cells.map(cell => createElement('td', cell))])
}

// Rewriting unchanged text would clear the user's selection and make screen readers repeat the text.
export function setText(element, text) {
  if (element.textContent !== text) element.textContent = text
}

// Like `parent.replaceChildren`, but keep unchanged children, and restore the focus to a replaced link.
export function updateChildren(parent, children) {
  const focusedHref = parent.contains(document.activeElement) && document.activeElement.href
  children.forEach((child, index) => {
    const oldChild = parent.children[index]
    if (!oldChild) parent.append(child)
    else if (!oldChild.isEqualNode(child)) oldChild.replaceWith(child)
  })
  while (parent.children.length > children.length) parent.lastChild.remove()
  if (focusedHref) {
    const anchors = [...parent.querySelectorAll('a')]
    anchors.find(anchor => anchor.href === focusedHref)?.focus({ preventScroll: true })
  }
}
