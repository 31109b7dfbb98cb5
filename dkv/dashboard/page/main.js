// Connects the parts of the page. Messages of the stream are stored at once, and drawn once per frame.

import { drawAccess } from './access.js'
import { $, say } from './elements.js'
import { showEntry } from './entry.js'
import { drawKey, forgetKey } from './key.js'
import { drawLeases } from './leases.js'
import { LogView } from './log.js'
import { drawNodes } from './nodes.js'
import { makePlots } from './plots.js'
import { messages, secret } from './requests.js'
import { here, replace } from './route.js'
import { isLimited, isRefused, store, take } from './store.js'
import { drawTerms } from './terms.js'
import { drawTree, place } from './tree.js'
import { base64, named, plural, unnamed } from './words.js'

const RETRY_MS = 1_000

// -- colours -------------------------------------------------------------------------------------
const system = matchMedia('(prefers-color-scheme: dark)')
const isDark = () => (document.documentElement.dataset.theme ?? (system.matches ? 'dark' : 'light')) === 'dark'

function nameTheme () {
  $('theme').textContent = isDark() ? 'Light' : 'Dark'
}

$('theme').addEventListener('click', () => {
  document.documentElement.dataset.theme = isDark() ? 'light' : 'dark'
  nameTheme()
  try {
    localStorage.setItem('dkv-theme', document.documentElement.dataset.theme)
  } catch {
    // without storage the choice lasts until the page is closed
  }
})
system.addEventListener('change', nameTheme)
nameTheme()

// -- parts ---------------------------------------------------------------------------------------
function filter () {
  const { prefix, author, all } = here()
  return { prefix: base64(prefix), author, ...(all && { all }) }
}

const log = new LogView({
  table: document.querySelector('.table'),
  rows: $('rows'),
  window: $('window'),
  button: $('pause'),
  words: $('log-words'),
  names: $('legend-nodes')
}, { filter, open: showEntry })
const drawPlots = makePlots({ rate: $('plot-rate'), latency: $('plot-latency'), lag: $('plot-lag') })
const terms = { list: $('terms'), words: $('terms-words'), from: $('terms-from') }

// -- the cluster in a sentence -------------------------------------------------------------------
let lost = ''

function health () {
  const { nodes } = store
  const silent = nodes.filter(n => !n.up).map(n => n.name)
  const leader = store.terms.at(-1)?.leader
  const denied = nodes.find(n => n.denied)
  if (lost) return [lost, true]
  if (denied) return [`${denied.name} refuses this dashboard: ${denied.denied}`, true]
  if (!nodes.length) return ['Looking for the cluster…', false]
  if (silent.length === nodes.length) return ['No node answers.', true]
  const gone = silent.length ? ` ${silent.join(', ')} ${silent.length === 1 ? 'does' : 'do'} not answer.` : ''
  if (!leader) {
    return [`Nobody leads: writes wait until a majority of the members agree.${gone}`, true]
  }
  const ill = nodes.find(n => n.up && n.why)
  if (gone) return [`${leader} leads.${gone}`, true]
  if (ill) return [`${leader} leads. ${ill.name} ${ill.why}`, true]
  return [`${leader} leads. ${nodes.length > 1 ? 'All ' : ''}${plural(nodes.length, 'node is', 'nodes are')} well.`, false]
}

function drawHealth () {
  const [words, wrong] = health()
  say($('health-words'), words)
  $('health').classList.toggle('wrong', wrong)
}

// -- once a frame --------------------------------------------------------------------------------
const dirty = { nodes: true, terms: true, samples: true, leases: true, access: true, tree: true }
let due = false

function drawSoon () {
  if (due) return
  due = true
  requestAnimationFrame(() => {
    due = false
    drawHealth()
    if (dirty.nodes) drawNodes($('nodes'))
    if (dirty.nodes || dirty.terms) drawTerms(terms)
    if (dirty.nodes || dirty.leases) drawLeases()
    if (dirty.nodes || dirty.access) drawAccess()
    if (dirty.nodes) document.body.classList.toggle('limited', isLimited())
    // A dashboard that is refused does not know who leads.
    if (dirty.nodes) terms.list.parentElement.hidden = isRefused() && !store.nodes.some(n => n.up)
    if (dirty.samples) drawPlots()
    if (dirty.tree && here().view === 'keys' && query() === stream.query) {
      drawTree()
      drawKey()
    }
    for (const part of Object.keys(dirty)) dirty[part] = false
    log.draw()
  })
}

// -- the stream ----------------------------------------------------------------------------------
let stream = null
let wasLetIn = false
const enter = () => location.replace(`enter${location.hash}`)

async function connect () {
  stream?.abort()
  const mine = stream = Object.assign(new AbortController(), { query: query() })
  let words = 'This page has lost its connection to the dashboard, and tries to connect again.'
  try {
    for await (const update of messages(`api/stream?${mine.query}`, mine.signal)) {
      if (stream !== mine) break
      show(update)
    }
  } catch (error) {
    if (error.status === 401 && !wasLetIn) return enter()
    if (error.status === 401) words = 'The dashboard was restarted: open the new link that it has printed.'
    else if (error.status) words += ` ${error.message}`
    mine.abort()
  }
  if (stream !== mine) return
  lose(words)
  setTimeout(() => stream === mine && connect(), RETRY_MS)
}

function show (update) {
  wasLetIn = true
  if (lost || (update.tree && update.tree.why !== store.tree.why)) forgetKey()
  lose('')
  take(update)
  document.body.classList.toggle('writable', Boolean(store.token))
  for (const part of Object.keys(dirty)) dirty[part] ||= part in update
  drawSoon()
}

function lose (words) {
  lost = words
  $('trouble').hidden = !words
  say($('trouble'), words)
  drawSoon()
}

// -- views ---------------------------------------------------------------------------------------
function query () {
  if (here().view !== 'keys') return String(new URLSearchParams(filter()))
  const { prefix, from } = place()
  return String(new URLSearchParams({ tree: base64(prefix), start: base64(from) }))
}

function showView () {
  const { view, prefix, author, all, key } = here()
  for (const tab of $('views').children) {
    const isShown = tab.hash === `#${view}`
    tab.ariaCurrent = isShown ? 'page' : null
    $(`${tab.hash.slice(1)}-view`).hidden = !isShown
    if (isShown) document.title = [named(key), tab.textContent, 'dkv'].filter(Boolean).join(' · ')
  }
  const fields = $('filter').elements
  if (document.activeElement !== fields.prefix) fields.prefix.value = named(prefix)
  if (document.activeElement !== fields.author) fields.author.value = author
  fields.all.checked = Boolean(all)
  if (query() !== stream?.query) {
    store.tree = {}
    connect()
    log.resume()
  }
  dirty.tree = true
  drawSoon()
}

$('filter').addEventListener('input', () => {
  const { prefix, author, all } = $('filter').elements
  replace({ view: 'cluster', prefix: unnamed(prefix.value), author: author.value.trim(), all: all.checked && 1 })
})
$('filter').addEventListener('submit', event => event.preventDefault())
addEventListener('hashchange', showView)
if (secret()) showView()
else enter()
