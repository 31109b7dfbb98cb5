// The panel with the history of a folder, or any other prefix: who changed which key, and when.
// It loads only on request, because a history can cost far more than a page of the tree.
//
// In the route, `history` opens the panel. `since` and `until` are in UTC, so that a link means the
// same in every time zone.

import { $, button, createElement, headerRow, link, row, setText, updateChildren } from './elements.js'
import { renderRecord } from './failures.js'
import { formatDateTime, formatKey, formatNumber, pluralize, toBase64Url } from './format.js'
import { compactionNotice, formatKind } from './history.js'
import { fetchJson } from './requests.js'
import { currentRoute, keyUrl, routeUrl } from './route.js'
import { store } from './store.js'
import { parentFolder, treeRoute } from './tree.js'

const fields = $('folder-filter').elements
let search = null // The route that the panel shows, and the pages loaded for it.

export function renderFolder() {
  const { history, author, since, until } = currentRoute()
  const { prefix, key } = treeRoute()
  const route = { view: 'keys', prefix, history: 1, author, since, until }
  const isOpen = Boolean(history) && !key
  $('folder-open').href = routeUrl({ view: 'keys', prefix, history: 1 })
  $('folder').hidden = !isOpen
  $('keys-view').classList.toggle('has-history', isOpen)
  // The tree notices when the dashboard's permissions change.
  const { rows, partial, problem } = store.tree
  const signature = isOpen ? JSON.stringify([route, Boolean(rows), partial, problem]) : undefined
  if (signature === search?.signature) return
  const wasOpen = Boolean(search)
  search?.abort()
  search = isOpen ? Object.assign(new AbortController(), { signature, route, changes: [] }) : null
  if (!search) return
  $('folder-name').textContent = prefix ? formatKey(prefix) : 'all keys'
  $('folder-back').href = routeUrl({ view: 'keys', prefix })
  fields.author.value = author
  fields.since.value = toLocalInput(since)
  fields.until.value = toLocalInput(until)
  for (const id of ['folder-changes', 'folder-older', 'folder-start', 'folder-error']) $(id).replaceChildren()
  if (!wasOpen) $('folder-title').focus()
  setText(
    $('folder-status'),
    partial ? 'The dashboard user cannot read all of these keys. Open a folder that it can read.' : 'Loading…',
  )
  if ((rows || problem) && !partial) loadPage(search)
}

// Loading

function parseTime(name, text) {
  const unixMs = Date.parse(text)
  if (Number.isNaN(unixMs)) throw new Error(`"${name}" in the URL is not a time, such as 2026-11-24T09:30:00Z.`)
  return Math.max(0, unixMs)
}

function buildQuery({ route: { prefix, author, since, until }, next }) {
  return new URLSearchParams({
    prefix: toBase64Url(prefix),
    ...(author && { author }),
    ...(since && { since_ms: parseTime('since', since) }),
    ...(until && { until_ms: parseTime('until', until) }),
    ...(next && { revision: next.revision, name: toBase64Url(atob(next.name)) }),
  })
}

async function loadPage(current) {
  if (current.isLoading) return
  current.isLoading = true
  setText($('folder-status'), 'Loading…')
  try {
    const { changes, next, start } = await fetchJson(`api/changes?${buildQuery(current)}`, { signal: current.signal })
    if (current !== search) return
    Object.assign(current, { changes: [...current.changes, ...changes], next, start })
    renderChanges(current)
  } catch (error) {
    if (current !== search) return
    setText($('folder-error'), error.message)
    setText($('folder-status'), '')
  }
  current.isLoading = false
}

// Rendering

function renderChanges({ route, changes, next, start }) {
  const hadFocus = $('folder-older').contains(document.activeElement)
  const errorRow = text => createElement('tr', createElement('td.bad-record', text, { colSpan: 6 }))
  const rows = changes.map(change => renderRecord(change, () => changeRow(change, route.prefix, start), errorRow))
  const names = ['Revision', 'Key', 'Operation', 'Author', 'Time', createElement('span.visually-hidden', 'Changes')]
  updateChildren($('folder-changes'), rows.length ? [headerRow(names), ...rows] : [])
  updateChildren($('folder-older'), next ? [button('Show older changes', () => loadPage(search))] : [])
  updateChildren($('folder-start'), start ? [compactionNotice(start)] : [])
  const count = changes.length ? pluralize(changes.length, 'change', 'changes') : 'No changes found'
  setText(
    $('folder-status'),
    next ? `${count}, searching back to revision ${formatNumber(next.revision)}.` : `${count}.`,
  )
  setText($('folder-error'), '')
  if (hadFocus && !next) $('folder-status').focus() // The button disappears after the last page.
}

function changeRow({ name, revision, kind, author, timestamp_ms: writtenAt }, prefix, start) {
  const key = prefix + atob(name)
  const label = formatKey(key.slice(parentFolder(prefix).length) || key)
  const versionUrl = against => routeUrl({ view: 'keys', key, revision, against })
  const isPut = kind === 'put'
  return row([
    isPut ? link(formatNumber(revision), versionUrl('')) : formatNumber(revision),
    createElement('a.name', label, { href: keyUrl(key), title: formatKey(key) }),
    isPut ? 'put' : createElement('span.has-error', formatKind(kind)),
    author || '–',
    formatDateTime(writtenAt),
    isPut && revision > (start?.revision ?? 0) ? link('Changes', versionUrl(revision - 1)) : '',
  ])
}

// The filter

function toLocalInput(text) {
  const date = new Date(text)
  if (Number.isNaN(date.getTime())) return ''
  date.setUTCMinutes(date.getUTCMinutes() - date.getTimezoneOffset())
  return date.toJSON()?.slice(0, 19) ?? ''
}

// The fields and the table show whole seconds, so `until` includes all of its second.
const fromLocalInput = (text, extraMs) => text && new Date(Date.parse(text) + extraMs).toISOString()

$('folder-filter').addEventListener('submit', event => {
  event.preventDefault()
  const since = fromLocalInput(fields.since.value, 0)
  const until = fromLocalInput(fields.until.value, 999)
  search.signature = null // The same filter searches again, for newer changes.
  location.assign(routeUrl({ ...search.route, author: fields.author.value.trim(), since, until }))
  renderFolder()
})
