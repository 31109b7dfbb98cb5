// A card for each node, with its statistics and a ring that shows how busy its four actors are.

import { setText } from './elements.js'
import { store } from './store.js'
import { formatNumber, formatSize } from './format.js'

const SVG = 'http://www.w3.org/2000/svg'
const ACTORS = ['gateway', 'consensus', 'log', 'machine'] // Clockwise, in the order that a write takes.
const RADIUS = 44
const CENTER_X = 150
const CENTER_Y = 80
const ARC_GAP_DEGREES = 9
// The angle of each actor's arc, and the position of its two labels.
const ACTOR_LAYOUTS = [
  { angle: -90, x: 150, nameY: 8, percentY: 23, anchor: 'middle' },
  { angle: 0, x: 208, nameY: 75, percentY: 92, anchor: 'start' },
  { angle: 90, x: 150, nameY: 142, percentY: 157, anchor: 'middle' },
  { angle: 180, x: 92, nameY: 75, percentY: 92, anchor: 'end' }
]
const cards = new Map()

export function renderNodes (root) {
  const names = new Set(store.nodes.map(n => n.name))
  for (const [name, card] of cards) {
    if (!names.has(name)) {
      card.element.remove()
      cards.delete(name)
    }
  }
  for (const node of store.nodes) {
    if (!cards.has(node.name)) {
      cards.set(node.name, createCard())
      root.append(cards.get(node.name).element)
    }
    updateCard(cards.get(node.name), node)
  }
}

// Creating a card

function appendSvg (parent, name, attributes) {
  const element = document.createElementNS(SVG, name)
  for (const [key, value] of Object.entries(attributes)) element.setAttribute(key, value)
  parent.append(element)
  return element
}

function point (degrees, radius) {
  const angle = degrees * Math.PI / 180
  return `${(CENTER_X + radius * Math.cos(angle)).toFixed(2)} ${(CENTER_Y + radius * Math.sin(angle)).toFixed(2)}`
}

function arc (from, to) {
  return `M${point(from, RADIUS)}A${RADIUS} ${RADIUS} 0 0 1 ${point(to, RADIUS)}`
}

function createCard () {
  const element = document.createElement('article')
  const title = document.createElement('h3')
  title.className = 'visually-hidden'
  const content = document.createElement('div')
  element.append(title, content)
  const svg = appendSvg(content, 'svg', { viewBox: '22 -4 256 166', role: 'img' })
  const actors = ACTOR_LAYOUTS.map(layout => createActor(svg, layout))
  const name = appendSvg(svg, 'text', { x: CENTER_X, y: CENTER_Y + 1, class: 'name', 'text-anchor': 'middle' })
  const role = appendSvg(svg, 'text', { x: CENTER_X, y: CENTER_Y + 17, class: 'role', 'text-anchor': 'middle' })
  const statistics = document.createElement('dl')
  const problem = document.createElement('p')
  problem.className = 'problem'
  content.append(statistics, problem)
  const values = {}
  for (const label of ['Term', 'Applied', 'Unapplied', 'Uncommitted', 'Behind', 'Log', 'State']) {
    const [row, term, value] = ['div', 'dt', 'dd'].map(n => document.createElement(n))
    term.textContent = label
    row.append(term, value)
    statistics.append(row)
    values[label] = value
  }
  return { element, title, svg, actors, name, role, statistics, problem, values }
}

function createActor (svg, layout) {
  const from = layout.angle - 45 + ARC_GAP_DEGREES
  const to = layout.angle + 45 - ARC_GAP_DEGREES
  appendSvg(svg, 'path', { d: arc(from, to), class: 'arc' })
  const busy = appendSvg(svg, 'path', {
    d: arc(from, to), class: 'arc busy', pathLength: 100, 'stroke-dasharray': '0 200'
  })
  // An arrow to the next arc shows the direction of a write.
  const arrowAngle = layout.angle + 45
  appendSvg(svg, 'path', {
    d: `M${point(arrowAngle - 3, RADIUS - 3.5)}L${point(arrowAngle + 4, RADIUS)}L${point(arrowAngle - 3, RADIUS + 3.5)}Z`,
    class: 'arrow'
  })
  const textAttributes = { x: layout.x, 'text-anchor': layout.anchor }
  const name = appendSvg(svg, 'text', { ...textAttributes, y: layout.nameY, class: 'actor' })
  const percent = appendSvg(svg, 'text', { ...textAttributes, y: layout.percentY, class: 'utilization' })
  return { busy, name, percent }
}

// Updating a card

const ROLE_LABELS = { leader: 'leads', candidate: 'campaigns', follower: 'follows', learner: 'learns' }

function updateCard (card, node) {
  const role = node.up ? ROLE_LABELS[node.role] ?? node.role : node.denied ? 'refuses' : 'does not answer'
  card.element.className = `card node${node.role === 'leader' && node.up ? ' leader' : ''}${node.up ? '' : ' down'}`
  setText(card.title, `${node.name} ${role}`)
  setText(card.name, node.name)
  setText(card.role, node.up || node.denied ? role : 'silent')
  const actorLabels = ACTORS.map((name, i) => updateActor(card.actors[i], name, node.up ? node.actors[i] : null))
  card.svg.setAttribute('aria-label', `${node.name} ${role}. ${actorLabels.join('; ')}`)
  card.statistics.hidden = !node.up
  card.problem.hidden = !(node.denied || node.why)
  setText(card.problem, node.denied || node.why)
  if (!node.up) return
  setText(card.values.Term, formatNumber(node.term))
  setText(card.values.Applied, formatNumber(node.applied))
  setText(card.values.Unapplied, formatNumber(node.unapplied))
  setText(card.values.Uncommitted, formatNumber(node.uncommitted))
  setText(card.values.Behind, formatNumber(node.behind))
  setText(card.values.Log, formatSize(node.log_bytes))
  setText(card.values.State, formatSize(node.state_bytes))
}

function updateActor (parts, name, utilization) {
  const busy = utilization ?? 0
  parts.busy.setAttribute('stroke-dasharray', `${Math.min(100, busy * 100).toFixed(1)} 200`)
  const percent = busy > 0 && busy < 0.01 ? '<1 %' : `${Math.round(busy * 100)} %`
  setText(parts.name, name)
  setText(parts.percent, utilization === null ? '–' : percent)
  return `${name}: busy ${parts.percent.textContent}`
}
