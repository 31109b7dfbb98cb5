// Connects the parts of the page. Messages of the stream are stored at once, and drawn once per frame.

import { drawAccess } from './access.js'
import { inspect, start as startInspect } from './inspect.js'
import { drawLeases } from './leases.js'
import { LogView } from './log.js'
import { drawNodes } from './nodes.js'
import { makePlots } from './plots.js'
import { messages, secret } from './requests.js'
import { isLimited, isRefused, store, take } from './store.js'
import { drawTerms } from './terms.js'
import { base64, plural, typed } from './words.js'

const TYPING_MS = 250
const RETRY_MS = 1_000
const $ = id => document.getElementById(id)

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
  const form = new FormData($('filter'))
  return { prefix: base64(typed(form.get('prefix'))), author: form.get('author').trim() }
}

const log = new LogView({
  table: document.querySelector('.table'),
  rows: $('rows'),
  window: $('window'),
  button: $('pause'),
  words: $('log-words'),
  names: $('legend-nodes')
}, { filter, open: inspect })
const drawPlots = makePlots({ rate: $('plot-rate'), latency: $('plot-latency'), lag: $('plot-lag') })
const terms = { list: $('terms'), words: $('terms-words'), from: $('terms-from') }
startInspect()
$('look-up').addEventListener('click', () => inspect(null))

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
  if ($('health-words').textContent !== words) $('health-words').textContent = words
  $('health').classList.toggle('wrong', wrong)
}

// -- once a frame --------------------------------------------------------------------------------
const dirty = { nodes: true, terms: true, samples: true, leases: true, access: true }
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
    Object.assign(dirty, { nodes: false, terms: false, samples: false, leases: false, access: false })
    log.draw()
  })
}

// -- the stream ----------------------------------------------------------------------------------
let stream = null
let wasLetIn = false

async function connect () {
  stream?.abort()
  const mine = stream = new AbortController()
  let words = 'This page has lost its connection to the dashboard, and tries to connect again.'
  try {
    for await (const update of messages(`api/stream?${new URLSearchParams(filter())}`, mine.signal)) {
      if (stream !== mine) break
      show(update)
    }
  } catch (error) {
    if (error.status === 401 && !wasLetIn) return location.replace('enter')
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
  lose('')
  take(update)
  for (const part of Object.keys(dirty)) dirty[part] ||= part in update
  drawSoon()
}

function lose (words) {
  lost = words
  $('trouble').hidden = !words
  if ($('trouble').textContent !== words) $('trouble').textContent = words
  drawSoon()
}

let typing = 0
$('filter').addEventListener('input', () => {
  clearTimeout(typing)
  typing = setTimeout(() => {
    connect()
    log.resume()
  }, TYPING_MS)
})
$('filter').addEventListener('submit', event => event.preventDefault())
if (secret()) connect()
else location.replace('enter')
