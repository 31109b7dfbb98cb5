// The entry point. Updates from the server are stored immediately and rendered once per frame.

import { renderAccess } from './access.js'
import { $, setText } from './elements.js'
import { showEntry } from './entry.js'
import { renderPart } from './failures.js'
import { renderFolder } from './folder.js'
import { escapeBytes, formatKey, parseKey, pluralize, toBase64Url } from './format.js'
import { renderJobs } from './jobs.js'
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

const RETRY_MS = 1_000

// Theme

const prefersDark = matchMedia('(prefers-color-scheme: dark)')
const isDark = () => (document.documentElement.dataset.theme ?? (prefersDark.matches ? 'dark' : 'light')) === 'dark'

function updateThemeButton() {
  $('theme').textContent = isDark() ? 'Light theme' : 'Dark theme'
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

function logFilter() {
  const { prefix, author, all } = currentRoute()
  return { prefix: toBase64Url(prefix), author, ...(all && { all }) }
}

const log = new LogView(
  {
    table: document.querySelector('.table'),
    rows: $('rows'),
    container: $('row-container'),
    button: $('pause'),
    status: $('log-status'),
    names: $('legend-nodes'),
  },
  { filter: logFilter, onOpen: showEntry },
)
const renderPlots = createPlots({ rate: $('plot-rate'), latency: $('plot-latency'), lag: $('plot-lag') })
const timeline = { list: $('terms'), status: $('terms-status'), from: $('terms-from') }

// Health summary

let connectionError = ''

// Return [message, isUnhealthy].
function describeHealth() {
  const { nodes } = store
  const downNames = nodes.filter(n => !n.up).map(n => n.name)
  const leader = store.terms.at(-1)?.leader
  const rejectingNode = nodes.find(n => n.denied)
  if (connectionError) return ['Disconnected', true]
  if (rejectingNode) {
    return [`${rejectingNode.name} rejected the dashboard's certificate: ${rejectingNode.denied}`, true]
  }
  if (!nodes.length) return ['Connecting to the cluster…', false]
  if (downNames.length === nodes.length) return ['All nodes are unreachable', true]
  const unhealthyNames = nodes.filter(n => n.up && n.problem).map(n => n.name)
  const healthyCount = nodes.length - downNames.length - unhealthyNames.length
  const parts = leader
    ? [`${healthyCount} of ${pluralize(nodes.length, 'node', 'nodes')} healthy`, `Leader: ${leader}`]
    : ['No leader: the cluster cannot accept writes']
  if (leader && unhealthyNames.length) parts.push(`Unhealthy: ${unhealthyNames.join(', ')}`)
  if (downNames.length) parts.push(`Unreachable: ${downNames.join(', ')}`)
  return [parts.join(' · '), !leader || healthyCount < nodes.length]
}

function renderHealth() {
  const [message, isUnhealthy] = describeHealth()
  setText($('health-status'), message)
  $('health').classList.toggle('has-error', isUnhealthy)
}

// The cluster name comes first in the title, so that it remains visible in a narrow tab.
function renderTitle() {
  // The default cluster token would only repeat the product name.
  const name = store.clusterName === 'dkv' ? '' : escapeBytes(store.clusterName)
  const viewName = $('views').querySelector('[aria-current]').textContent
  Object.assign($('cluster-name'), { textContent: name, title: `Cluster: ${name}`, hidden: !name })
  document.title = [name, formatKey(currentRoute().key), viewName, 'dkv'].filter(Boolean).join(' · ')
}

// Rendering

const dirty = { nodes: true, terms: true, samples: true, jobs: true, leases: true, access: true, tree: true }
let isRenderScheduled = false

function scheduleRender() {
  if (isRenderScheduled) return
  isRenderScheduled = true
  requestAnimationFrame(() => {
    isRenderScheduled = false
    renderPart('the health summary', renderHealth)
    if (dirty.nodes) renderPart('the nodes', () => renderNodes($('nodes')))
    if (dirty.nodes) renderPart('the permissions', renderRestrictions)
    if (dirty.nodes || dirty.terms) renderPart('the leader history', () => renderTimeline(timeline))
    // Samples arrive regularly, which keeps the time that a lock has been held up to date.
    if (dirty.nodes || dirty.leases || dirty.samples) renderPart('the leases', renderLeases)
    if (dirty.jobs || dirty.samples) renderPart('the jobs', renderJobs)
    if (dirty.nodes || dirty.access) renderPart('the access rules', renderAccess)
    if (dirty.samples) renderPart('the charts', renderPlots)
    if (dirty.tree && currentRoute().view === 'keys' && streamQuery() === stream.query) {
      renderPart('the key tree', renderTree)
      renderPart('the history', renderFolder)
      renderKey() // This is asynchronous, and shows its errors in the key's panel.
    }
    for (const part of Object.keys(dirty)) dirty[part] = false
    renderPart('the log', () => log.render())
  })
}

function renderRestrictions() {
  document.body.classList.toggle('limited', isNonAdmin())
  // The leader is unknown if no node accepts the dashboard's certificate.
  timeline.list.parentElement.hidden = isCertificateRejected() && !store.nodes.some(n => n.up)
}

// Event stream

let stream = null
let wasAuthenticated = false
const redirectToLogin = () => location.replace(`enter${location.hash}`)

async function connect() {
  stream?.abort()
  const newStream = Object.assign(new AbortController(), { query: streamQuery() })
  stream = newStream
  let message = 'Lost connection to the dashboard server. Reconnecting…'
  try {
    for await (const update of streamEvents(`api/stream?${newStream.query}`, newStream.signal)) {
      if (stream !== newStream) break
      handleUpdate(update)
    }
  } catch (error) {
    if (error.status === 401 && !wasAuthenticated) return redirectToLogin()
    if (error.status === 401) {
      message = 'The dashboard was restarted with a new secret. Open the new login link to continue.'
    } else if (error.status) {
      message += ` ${error.message}`
    }
    newStream.abort()
  }
  if (stream !== newStream) return
  setConnectionError(message)
  setTimeout(() => stream === newStream && connect(), RETRY_MS)
}

function handleUpdate(update) {
  wasAuthenticated = true
  if (connectionError || (update.tree && update.tree.problem !== store.tree.problem)) invalidateKey()
  setConnectionError('')
  applyUpdate(update)
  // Background tabs get no animation frames, but their titles are visible.
  if (update.whole || 'cluster_name' in update) renderTitle()
  document.body.classList.toggle('writable', Boolean(store.token))
  for (const part of Object.keys(dirty)) dirty[part] ||= part in update
  scheduleRender()
}

function setConnectionError(message) {
  connectionError = message
  $('error').hidden = !message
  setText($('error'), message)
  scheduleRender()
}

// Navigation

function streamQuery() {
  if (currentRoute().view === 'jobs') return 'jobs=1'
  if (currentRoute().view !== 'keys') return String(new URLSearchParams(logFilter()))
  const { prefix, from } = treeRoute()
  return String(new URLSearchParams({ tree: toBase64Url(prefix), start: toBase64Url(from) }))
}

function showView() {
  const { view, prefix, author, all } = currentRoute()
  for (const tab of $('views').children) {
    const isShown = tab.hash === `#${view}`
    tab.ariaCurrent = isShown ? 'page' : null
    $(`${tab.hash.slice(1)}-view`).hidden = !isShown
  }
  renderTitle()
  const fields = $('filter').elements
  if (document.activeElement !== fields.prefix) fields.prefix.value = formatKey(prefix)
  if (document.activeElement !== fields.author) fields.author.value = author
  fields.all.checked = Boolean(all)
  if (streamQuery() !== stream?.query) {
    store.tree = {}
    store.jobs = {}
    dirty.jobs = true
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
