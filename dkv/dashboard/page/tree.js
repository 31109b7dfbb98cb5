// The tree of keys: the folders down to the open one, and a page of what is in it.
//
// The open key is always within the page. So the stream that keeps the page up to date also tells
// when that key has changed.

import { $, link, make, redraw, say } from './elements.js'
import { here, replace, urlOf } from './route.js'
import { store } from './store.js'
import { count, named, plural, unnamed } from './words.js'

const ANCESTORS_MAX = 6 // shown above the open folder; a key may have 4,096
const earlier = new Map() // the URL of a page → that of the page before; nodes list only forwards
let wantsFocus = false // the next rows get the keyboard

export const folderOf = name => name.slice(0, name.lastIndexOf('/') + 1)

// The route, with a `prefix` and a `from` that fit its key. `from` is what follows the prefix.
export function place () {
  const { prefix: given, from, key, revision, against } = here()
  const prefix = given || folderOf(key)
  const fits = !key || (key.startsWith(prefix) && folderOf(key) === folderOf(prefix))
  const where = fits ? { prefix, from } : { prefix: folderOf(key), from: '' }
  if (key && key < where.prefix + where.from) where.from = ''
  return { view: 'keys', ...where, key, revision, against }
}

// The URL of a place, without the prefix if the key implies it.
export const urlAt = at => urlOf({ ...at, prefix: at.key && at.prefix === folderOf(at.key) ? '' : at.prefix })
const urlOfFolder = prefix => urlOf({ view: 'keys', prefix })

// The revision of the open key as the stream knows it: 0 if it is absent, undefined if not known.
export function revisionOf (key) {
  const { rows, next } = store.tree
  if (!rows || (next && key >= atob(next))) return undefined
  return rows.find(([name, revision]) => revision && atob(name) === key)?.[1] ?? 0
}

export function drawTree () {
  const at = place()
  const { rows, next, why } = store.tree
  if (document.activeElement !== $('tree-prefix')) $('tree-prefix').value = named(at.prefix)
  $('tree').ariaBusy = String(!rows && !why)
  if (!rows && !why) return // the old rows stay until the new ones come
  if (next && at.key >= atob(next)) return location.replace(urlAt({ ...at, from: at.key.slice(at.prefix.length) }))
  const path = pathTo(folderOf(at.prefix))
  const isNewPage = $('tree').shows !== urlAt({ ...at, key: '', revision: '', against: '' })
  $('tree').shows = urlAt({ ...at, key: '', revision: '', against: '' })
  redraw($('tree-path'), path)
  redraw($('tree-rows'), (rows ?? []).map(each => item(each, at)))
  $('tree-rows').style.setProperty('--depth', path.length)
  drawPages(at)
  say($('tree-words'), why ?? sentence(at))
  $('tree-words').className = why ? 'wrong' : 'muted'
  const first = $('tree-rows').querySelector('[aria-current]') ?? $('tree-rows').querySelector('a')
  if (isNewPage) first?.scrollIntoView({ block: 'nearest', container: 'nearest' })
  if (isNewPage && wantsFocus) (first ?? links().at(-1)).focus({ preventScroll: true })
  if (isNewPage) wantsFocus = false
}

function pathTo (folder) {
  const names = folder.match(/[^/]*\//g) ?? []
  const from = Math.max(0, names.length - ANCESTORS_MAX)
  const steps = names.slice(from).map((name, i) => (
    [(from && !i ? '…/' : '') + named(name), names.slice(0, from + i + 1).join('')]
  ))
  return [['All keys', ''], ...steps].map(([words, prefix]) => {
    const made = link(make('span.name', words), urlOfFolder(prefix))
    return make('li.open', Object.assign(made, { tabIndex: prefix ? -1 : 0 }))
  })
}

function item ([told, revision, isLeased], at) {
  const whole = atob(told)
  const name = named(whole.slice(folderOf(at.prefix).length))
  const label = name ? make('span.name', name) : make('span.name.muted', "(the folder's own key)")
  const made = revision
    ? link([label, isLeased ? make('span.tag', 'lease') : '', make('span.revision', [make('span.unseen', 'revision '), count(revision)])],
      urlAt({ ...at, key: whole, revision: '', against: '' }))
    : link(label, urlOfFolder(whole))
  Object.assign(made, { tabIndex: -1, title: named(whole) })
  if (revision && whole === at.key) made.ariaCurrent = 'true'
  return make(revision ? 'li.leaf' : 'li.folder', made)
}

function drawPages ({ prefix, from }) {
  const urlFrom = start => urlOf({ view: 'keys', prefix, from: start })
  const next = store.tree.next && urlFrom(atob(store.tree.next).slice(prefix.length))
  const pages = [['First', from && urlFrom('')], ['Previous', earlier.get(urlFrom(from))], ['Next', next]]
  redraw($('tree-pages'), pages.filter(([, url]) => url).map(([words, url]) => make('a.button', words, { href: url })))
}

function sentence ({ prefix, from }) {
  const { rows, next, partial } = store.tree
  const hidden = partial ? ' Only keys within the grants of this certificate are shown.' : ''
  if (!rows.length) return (from ? 'No keys follow.' : prefix ? 'No key begins with this.' : 'There are no keys.') + hidden
  const keys = rows.filter(([, revision]) => revision).length
  const parts = [keys < rows.length && plural(rows.length - keys, 'folder', 'folders'), keys && plural(keys, 'key', 'keys')]
  return `${parts.filter(Boolean).join(' and ')}${next || from ? ' on this page' : ''}.${hidden}`
}

// -- keyboard and mouse --------------------------------------------------------------------------
const links = () => [...$('tree').querySelectorAll('a')]

$('tree').addEventListener('keydown', event => {
  if (event.altKey || event.ctrlKey || event.metaKey) return
  const all = links()
  const at = all.indexOf(document.activeElement)
  const to = { ArrowDown: at + 1, ArrowUp: at - 1, Home: 0, End: all.length - 1 }[event.key]
  if (to !== undefined) all[to]?.focus()
  else if (event.key === 'ArrowRight') all[at]?.click()
  else if (event.key === 'ArrowLeft') $('tree-path').lastChild?.previousSibling?.firstChild.click()
  else return
  event.preventDefault()
})
$('tree').addEventListener('click', event => { wantsFocus = !event.target.closest('.leaf') })

$('tree-pages').addEventListener('click', ({ target }) => {
  const { prefix, from } = place()
  if (target.textContent === 'Next') earlier.set(target.hash, urlOf({ view: 'keys', prefix, from }))
  wantsFocus = true
})

$('tree-prefix').addEventListener('input', ({ target }) => {
  wantsFocus = false
  replace({ view: 'keys', prefix: unnamed(target.value) })
})
$('tree-search').addEventListener('submit', event => {
  event.preventDefault()
  $('tree-rows').querySelector('a')?.focus()
})
