// The entry point. Updates from the server are stored immediately and rendered once per frame.

import { renderAccess } from './access.js'
import { $, setText } from './elements.js'
import { showEntry } from './entry.js'
import { invalidateKey, renderKey } from './key.js'
import { renderLeases } from './leases.js'
import { LogView } from './log.js'
import { renderNodes } from './nodes.js'
import { createPlots } from './plots.js'
import { getSecret, streamEvents } from './requests.js'
import { currentRoute, replaceRoute } from './route.js'
import { applyUpdate, isCertificateRejected, isNonAdmin, store } from './store.js'
import { renderTimeline } from './timeline.js'
import { renderTree, treeRoute } from './tree.js'
import { formatKey, parseKey, pluralize, toBase64Url } from './format.js'

const RETRY_MS = 1_000

// Theme

const prefersDark = matchMedia('(prefers-color-scheme: dark)')
const isDark = () => (document.documentElement.dataset.theme ?? (prefersDark.matches ? 'dark' : 'light')) === 'dark'

function updateThemeButton () {
  $('theme').textContent = isDark() ? 'Light' : 'Dark'
}

$('theme').addEventListener('click', () => {
  document.documentElement.dataset.theme = isDark() ? 'light' : 'dark'
  updateThemeButton()
  try {
    localStorage.setItem('dkv-theme', document.documentElement.dataset.theme)
  } catch {
    // Without local storage, the theme lasts until the page is closed.
  }
})
prefersDark.addEventListener('change', updateThemeButton)
updateThemeButton()

// Components

function logFilter () {
  const { prefix, author, all } = currentRoute()
  return { prefix: toBase64Url(prefix), author, ...(all && { all }) }
}

const log = new LogView({
  table: document.querySelector('.table'),
  rows: $('rows'),
  container: $('row-container'),
  button: $('pause'),
  status: $('log-status'),
  names: $('legend-nodes')
}, { filter: logFilter, onOpen: showEntry })
const renderPlots = createPlots({ rate: $('plot-rate'), latency: $('plot-latency'), lag: $('plot-lag') })
const timeline = { list: $('terms'), status: $('terms-status'), from: $('terms-from') }

// Health summary

let connectionError = ''

// Return [message, isUnhealthy].
function describeHealth () {
  const { nodes } = store
  const downNames = nodes.filter(n => !n.up).map(n => n.name)
  const leader = store.terms.at(-1)?.leader
  const rejectingNode = nodes.find(n => n.denied)
  if (connectionError) return [connectionError, true]
  if (rejectingNode) return [`${rejectingNode.name} refuses this dashboard: ${rejectingNode.denied}`, true]
  if (!nodes.length) return ['Looking for the cluster…', false]
  if (downNames.length === nodes.length) return ['No node answers.', true]
  const downNote = downNames.length ? ` ${downNames.join(', ')} ${downNames.length === 1 ? 'does' : 'do'} not answer.` : ''
  if (!leader) {
    return [`Nobody leads: writes wait until a majority of the members agree.${downNote}`, true]
  }
  const unhealthyNode = nodes.find(n => n.up && n.why)
  if (downNote) return [`${leader} leads.${downNote}`, true]
  if (unhealthyNode) return [`${leader} leads. ${unhealthyNode.name} ${unhealthyNode.why}`, true]
  return [`${leader} leads. ${nodes.length > 1 ? 'All ' : ''}${pluralize(nodes.length, 'node is', 'nodes are')} well.`, false]
}

function renderHealth () {
  const [message, isUnhealthy] = describeHealth()
  setText($('health-status'), message)
  $('health').classList.toggle('has-error', isUnhealthy)
}

// Rendering

const dirty = { nodes: true, terms: true, samples: true, leases: true, access: true, tree: true }
let isRenderScheduled = false

function scheduleRender () {
  if (isRenderScheduled) return
  isRenderScheduled = true
  requestAnimationFrame(() => {
    isRenderScheduled = false
    renderHealth()
    if (dirty.nodes) renderNodes($('nodes'))
    if (dirty.nodes || dirty.terms) renderTimeline(timeline)
    if (dirty.nodes || dirty.leases) renderLeases()
    if (dirty.nodes || dirty.access) renderAccess()
    if (dirty.nodes) document.body.classList.toggle('limited', isNonAdmin())
    // The leader is unknown if no node accepts the dashboard's certificate.
    if (dirty.nodes) timeline.list.parentElement.hidden = isCertificateRejected() && !store.nodes.some(n => n.up)
    if (dirty.samples) renderPlots()
    if (dirty.tree && currentRoute().view === 'keys' && streamQuery() === stream.query) {
      renderTree()
      renderKey()
    }
    for (const part of Object.keys(dirty)) dirty[part] = false
    log.render()
  })
}

// Event stream

let stream = null
let wasAuthenticated = false
const redirectToLogin = () => location.replace(`enter${location.hash}`)

async function connect () {
  stream?.abort()
  const newStream = Object.assign(new AbortController(), { query: streamQuery() })
  stream = newStream
  let message = 'This page has lost its connection to the dashboard, and tries to connect again.'
  try {
    for await (const update of streamEvents(`api/stream?${newStream.query}`, newStream.signal)) {
      if (stream !== newStream) break
      handleUpdate(update)
    }
  } catch (error) {
    if (error.status === 401 && !wasAuthenticated) return redirectToLogin()
    if (error.status === 401) message = 'The dashboard was restarted: open the new link that it has printed.'
    else if (error.status) message += ` ${error.message}`
    newStream.abort()
  }
  if (stream !== newStream) return
  setConnectionError(message)
  setTimeout(() => stream === newStream && connect(), RETRY_MS)
}

function handleUpdate (update) {
  wasAuthenticated = true
  if (connectionError || (update.tree && update.tree.why !== store.tree.why)) invalidateKey()
  setConnectionError('')
  applyUpdate(update)
  document.body.classList.toggle('writable', Boolean(store.token))
  for (const part of Object.keys(dirty)) dirty[part] ||= part in update
  scheduleRender()
}

function setConnectionError (message) {
  connectionError = message
  $('error').hidden = !message
  setText($('error'), message)
  scheduleRender()
}

// Navigation

function streamQuery () {
  if (currentRoute().view !== 'keys') return String(new URLSearchParams(logFilter()))
  const { prefix, from } = treeRoute()
  return String(new URLSearchParams({ tree: toBase64Url(prefix), start: toBase64Url(from) }))
}

function showView () {
  const { view, prefix, author, all, key } = currentRoute()
  for (const tab of $('views').children) {
    const isShown = tab.hash === `#${view}`
    tab.ariaCurrent = isShown ? 'page' : null
    $(`${tab.hash.slice(1)}-view`).hidden = !isShown
    if (isShown) document.title = [formatKey(key), tab.textContent, 'dkv'].filter(Boolean).join(' · ')
  }
  const fields = $('filter').elements
  if (document.activeElement !== fields.prefix) fields.prefix.value = formatKey(prefix)
  if (document.activeElement !== fields.author) fields.author.value = author
  fields.all.checked = Boolean(all)
  if (streamQuery() !== stream?.query) {
    store.tree = {}
    connect()
    log.resume()
  }
  dirty.tree = true
  scheduleRender()
}

$('filter').addEventListener('input', () => {
  const { prefix, author, all } = $('filter').elements
  replaceRoute({ view: 'cluster', prefix: parseKey(prefix.value), author: author.value.trim(), all: all.checked && 1 })
})
$('filter').addEventListener('submit', event => event.preventDefault())
addEventListener('hashchange', showView)
if (getSecret()) showView()
else redirectToLogin()
