// A card for each node: role and health first, then an overview, Raft statistics and actor utilisation.

import { createElement, setText, updateChildren } from './elements.js'
import { renderRecord } from './failures.js'
import { formatDate, formatDateTime, formatNumber, formatSize, pluralize } from './format.js'
import { store } from './store.js'

const ACTORS = ['Gateway', 'Consensus', 'Log writer', 'State machine'] // In the order of `NodeSummary.actors`.
const DAY_MS = 86_400_000
const cards = []

export function renderNodes(root) {
  while (cards.length > store.nodes.length) cards.pop().element.remove()
  while (cards.length < store.nodes.length) cards.push(appendCard(root))
  for (const [i, node] of store.nodes.entries()) {
    renderRecord(
      node,
      () => updateCard(cards[i], node),
      text => showError(cards[i], text),
    )
  }
}

// The rest of the card is hidden, because it may describe an earlier state.
function showError(card, text) {
  for (const part of card.element.children) part.hidden = part !== card.problem
  setText(card.problem, text)
}

function appendCard(root) {
  const parts = {
    header: createElement('header'),
    problem: createElement('p.problem'),
    warnings: createElement('div.has-warning'),
    overview: createElement('dl.details.overview'),
    statistics: createElement('dl.details.statistics'),
    actors: createElement('dl.details.actors'),
  }
  const element = createElement('article.card.node', Object.values(parts))
  root.append(element)
  return { element, ...parts }
}

// The last status of an unreachable node may be stale, so only its name and address are shown.
function updateCard(card, node) {
  const problem = node.denied || (node.up && node.problem ? `${node.name} ${node.problem}` : node.problem)
  card.element.classList.toggle('leader', node.up && node.role === 'leader')
  card.element.classList.toggle('down', !node.up)
  card.header.hidden = false
  card.overview.hidden = false
  card.problem.hidden = !problem
  card.statistics.hidden = !node.up
  card.actors.hidden = !node.up
  card.warnings.hidden = !node.warnings.length
  setText(card.problem, problem)
  updateChildren(
    card.warnings,
    node.warnings.map(warning => createElement('p', warning)),
  )
  updateChildren(card.header, headerItems(node))
  updateChildren(card.overview, [field('Address', node.address), ...(node.up ? overviewFields(node) : [])])
  updateChildren(card.statistics, statisticsFields(node))
  updateChildren(
    card.actors,
    ACTORS.map((name, i) => actorField(name, node.actors[i])),
  )
}

const field = (name, value, title = '') =>
  createElement('div', [createElement('dt', name), createElement('dd', value)], { title })

function describeHealth(node) {
  if (node.denied) return 'Access denied'
  if (!node.up) return 'Unreachable'
  return node.problem ? 'Unhealthy' : 'Healthy'
}

function headerItems(node) {
  const health = createElement('span.health', [createElement('span.indicator'), describeHealth(node)])
  health.classList.toggle('has-error', !node.up || Boolean(node.problem))
  const role = node.role.replace(/^./, initial => initial.toUpperCase())
  return [createElement('h3', node.name), createElement('span.tag.role', role, { hidden: !node.up }), health]
}

function overviewFields(node) {
  if (!node.version) return [] // The first status response has not arrived yet.
  return [
    field('Version', node.version),
    field('Free disk', node.disk_free_bytes === null ? 'Not reported' : formatSize(node.disk_free_bytes)),
    field('Certificate expiry', describeExpiry(node.certificate)),
  ]
}

function describeExpiry(certificate) {
  if (!certificate) return createElement('span.has-warning', 'None (insecure mode)')
  const { name, expires_at_ms: expiresAt, expires_soon: expiresSoon } = certificate
  const days = Math.floor((expiresAt - Date.now() - store.clockOffsetMs) / DAY_MS)
  const title = `${name}: ${formatDateTime(expiresAt)}`
  if (days < 0) return createElement('span.has-error', `Expired ${formatDate(expiresAt)}`, { title })
  const remaining = days ? pluralize(days, 'day', 'days') : '<1 day'
  return createElement(expiresSoon ? 'span.has-warning' : 'span', `${formatDate(expiresAt)} (${remaining})`, { title })
}

const describeQuota = node => (node.quota_bytes ? `${Math.floor((100 * node.live_bytes) / node.quota_bytes)}%` : '–')

const statisticsFields = node => [
  field('Raft term', formatNumber(node.term)),
  field('Applied', formatNumber(node.applied), 'Index of the last log entry applied to the database'),
  field('DB size', formatSize(node.state_bytes)),
  field('Log size', formatSize(node.log_bytes)),
  field('Lag', formatNumber(node.lag_entries), 'Number of log entries by which this node trails the leader'),
  field('Unapplied', formatNumber(node.unapplied), 'Committed log entries waiting to be applied'),
  field('Uncommitted', formatNumber(node.uncommitted), 'Log entries waiting to be acknowledged by a quorum'),
  field('Quota used', describeQuota(node), 'Live data as a share of the storage quota'),
]

function actorField(name, utilization) {
  const percent = `${Math.min(100, Math.round(utilization * 100))}%`
  const fill = createElement('span')
  fill.style.width = percent
  return field(name, [createElement('span.bar', fill), percent], `${name} utilisation over the last second`)
}
