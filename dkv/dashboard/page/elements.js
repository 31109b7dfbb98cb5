// The small elements that the views share. Whatever they are given becomes text, never markup.

export const $ = id => document.getElementById(id)

// `kind` is a tag with its classes, as in `p.muted`.
export function make (kind, children = [], properties = {}) {
  const [tag, ...classes] = kind.split('.')
  const made = Object.assign(document.createElement(tag), properties)
  if (classes.length) made.className = classes.join(' ')
  made.append(...[children].flat())
  return made
}

export const link = (children, href) => make('a', children, { href })
export const button = (words, onclick, style = '') => make(`button${style}`, words, { type: 'button', onclick })
export const facts = pairs => make('dl.facts', pairs.map(([name, value]) => make('div', [make('dt', name), make('dd', value)])))
export const headRow = names => make('tr', names.map(name => make('th', name, { scope: 'col' })))
export const row = ([first, ...rest]) => make('tr', [make('th', first, { scope: 'row' }), ...rest.map(cell => make('td', cell))])

// Keeps a selection, and keeps a screen reader from saying the same again.
export function say (element, words) {
  if (element.textContent !== words) element.textContent = words
}

// Make `children` those of `parent`. A child that equals the one in its place is not replaced, and
// a link that is drawn again keeps the keyboard.
export function redraw (parent, children) {
  const focused = parent.contains(document.activeElement) && document.activeElement.href
  children.forEach((child, at) => {
    const old = parent.children[at]
    if (!old) parent.append(child)
    else if (!old.isEqualNode(child)) old.replaceWith(child)
  })
  while (parent.children.length > children.length) parent.lastChild.remove()
  if (focused) [...parent.querySelectorAll('a')].find(each => each.href === focused)?.focus({ preventScroll: true })
}
