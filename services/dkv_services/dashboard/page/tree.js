// The key tree: the path to the current folder, and one page of its keys and subfolders.
//
// The page always covers the selected key, so updates of the tree also reveal changes to that key.

import { $, createElement, link, setText, updateChildren } from './elements.js'
import { renderRecord } from './failures.js'
import { formatKey, formatNumber, parseKey, pluralize } from './format.js'
import { currentRoute, replaceRoute, routeUrl } from './route.js'
import { store } from './store.js'

const MAX_ANCESTORS_SHOWN = 6 // A key may be nested thousands of levels deep.
const previousPageUrls = new Map() // By page URL. The cluster can only list keys forwards.
let wantsFocus = false // Whether to move the focus into the next page that is rendered.

export const parentFolder = name => name.slice(0, name.lastIndexOf('/') + 1)

// Return the current route, adjusted so that its page can contain the selected key.
// The page starts at the key `prefix + from`.
export function treeRoute() {
  const { prefix: requestedPrefix, from, key, revision, against } = currentRoute()
  const prefix = requestedPrefix || parentFolder(key)
  const isKeyInFolder = !key || (key.startsWith(prefix) && parentFolder(key) === parentFolder(prefix))
  const page = isKeyInFolder ? { prefix, from } : { prefix: parentFolder(key), from: '' }
  if (key && key < page.prefix + page.from) page.from = ''
  return { view: 'keys', ...page, key, revision, against }
}

// Omit the prefix from the URL if the key implies it.
export function treeUrl(route) {
  const isPrefixImplied = route.key && route.prefix === parentFolder(route.key)
  return routeUrl({ ...route, prefix: isPrefixImplied ? '' : route.prefix })
}

const folderUrl = prefix => routeUrl({ view: 'keys', prefix })

// Return a key's revision according to the tree: 0 if the key does not exist, undefined if unknown.
export function findRevision(key) {
  const { rows, next } = store.tree
  if (!rows || (next && key >= atob(next))) return undefined
  const encodedKey = btoa(key)
  return rows.find(([name, revision]) => revision && name === encodedKey)?.[1] ?? 0
}

export function renderTree() {
  const route = treeRoute()
  const { rows, next, problem: errorMessage } = store.tree
  if (document.activeElement !== $('tree-prefix')) $('tree-prefix').value = formatKey(route.prefix)
  $('tree').ariaBusy = String(!rows && !errorMessage)
  if (!rows && !errorMessage) return // Keep the old rows while the new page loads.
  if (next && route.key >= atob(next)) {
    return location.replace(treeUrl({ ...route, from: route.key.slice(route.prefix.length) }))
  }
  const path = ancestorItems(parentFolder(route.prefix))
  const isNewPage = $('tree').pageUrl !== treeUrl({ ...route, key: '', revision: '', against: '' })
  $('tree').pageUrl = treeUrl({ ...route, key: '', revision: '', against: '' })
  updateChildren($('tree-path'), path)
  const errorItem = text => createElement('li.bad-record', text)
  const items = (rows ?? []).map(row => renderRecord(row, () => treeItem(row, route), errorItem))
  updateChildren($('tree-rows'), items)
  $('tree-rows').style.setProperty('--depth', path.length)
  renderPagination(route)
  setText($('tree-status'), errorMessage ?? statusMessage(route))
  $('tree-status').className = errorMessage ? 'has-error' : 'muted'
  const first = $('tree-rows').querySelector('[aria-current]') ?? $('tree-rows').querySelector('a')
  if (isNewPage) first?.scrollIntoView({ block: 'nearest', container: 'nearest' })
  if (isNewPage && wantsFocus) (first ?? links().at(-1)).focus({ preventScroll: true })
  if (isNewPage) wantsFocus = false
}

function ancestorItems(folder) {
  const names = folder.match(/[^/]*\//g) ?? []
  const from = Math.max(0, names.length - MAX_ANCESTORS_SHOWN)
  const steps = names
    .slice(from)
    .map((name, i) => [(from && !i ? '…/' : '') + formatKey(name), names.slice(0, from + i + 1).join('')])
  return [['All keys', ''], ...steps].map(([text, prefix]) => {
    const anchor = link(createElement('span.name', text), folderUrl(prefix))
    return createElement('li.open', Object.assign(anchor, { tabIndex: prefix ? -1 : 0 }))
  })
}

function treeItem([encodedName, revision, isLeased], route) {
  const fullName = atob(encodedName)
  const name = formatKey(fullName.slice(parentFolder(route.prefix).length))
  const label = name ? createElement('span.name', name) : createElement('span.name.muted', '(same as prefix)')
  const anchor = revision
    ? link(
        [label, isLeased ? createElement('span.tag', 'lease') : '', revisionLabel(revision)],
        treeUrl({ ...route, key: fullName, revision: '', against: '' }),
      )
    : link(label, folderUrl(fullName))
  Object.assign(anchor, { tabIndex: -1, title: formatKey(fullName) })
  if (revision && fullName === route.key) anchor.ariaCurrent = 'true'
  return createElement(revision ? 'li.leaf' : 'li.folder', anchor)
}

function revisionLabel(revision) {
  const number = formatNumber(revision)
  return createElement('span.revision', `rev ${number}`, { title: `Last modified at revision ${number}` })
}

function renderPagination({ prefix, from }) {
  const urlFrom = start => routeUrl({ view: 'keys', prefix, from: start })
  const next = store.tree.next && urlFrom(atob(store.tree.next).slice(prefix.length))
  const pages = [
    ['First', from && urlFrom('')],
    ['Previous', previousPageUrls.get(urlFrom(from))],
    ['Next', next],
  ]
  updateChildren(
    $('tree-pages'),
    pages.filter(([, url]) => url).map(([text, url]) => createElement('a.button', text, { href: url })),
  )
}

function statusMessage({ prefix, from }) {
  const { rows, next, partial } = store.tree
  const grantsNote = partial ? ' Showing only keys that the dashboard user can read.' : ''
  if (!rows.length) {
    return (from ? 'No more keys.' : prefix ? 'No keys match this prefix.' : 'No keys found.') + grantsNote
  }
  const keys = rows.filter(([, revision]) => revision).length
  const parts = [
    keys < rows.length && pluralize(rows.length - keys, 'prefix', 'prefixes'),
    keys && pluralize(keys, 'key', 'keys'),
  ]
  return `${parts.filter(Boolean).join(' and ')}${next || from ? ' on this page' : ''}.${grantsNote}`
}

// Keyboard and mouse

const links = () => [...$('tree').querySelectorAll('a')]

$('tree').addEventListener('keydown', event => {
  if (event.altKey || event.ctrlKey || event.metaKey) return
  const anchors = links()
  const index = anchors.indexOf(document.activeElement)
  const targetIndex = { ArrowDown: index + 1, ArrowUp: index - 1, Home: 0, End: anchors.length - 1 }[event.key]
  if (targetIndex !== undefined) anchors[targetIndex]?.focus()
  else if (event.key === 'ArrowRight') anchors[index]?.click()
  else if (event.key === 'ArrowLeft') $('tree-path').lastChild?.previousSibling?.firstChild.click()
  else return
  event.preventDefault()
})
$('tree').addEventListener('click', event => {
  wantsFocus = !event.target.closest('.leaf')
})

$('tree-pages').addEventListener('click', ({ target }) => {
  const { prefix, from } = treeRoute()
  if (target.textContent === 'Next') previousPageUrls.set(target.hash, routeUrl({ view: 'keys', prefix, from }))
  wantsFocus = true
})

$('tree-prefix').addEventListener('input', ({ target }) => {
  wantsFocus = false
  replaceRoute({ view: 'keys', prefix: parseKey(target.value) })
})
$('tree-search').addEventListener('submit', event => {
  event.preventDefault()
  $('tree-rows').querySelector('a')?.focus()
})
