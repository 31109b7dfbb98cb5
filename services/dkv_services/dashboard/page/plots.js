// The plots of the last five minutes: throughput, latency and lag.

import { formatLatency, formatNumber, pluralize } from './format.js'
import { store } from './store.js'

const SVG = 'http://www.w3.org/2000/svg'
const SPAN_S = 300
const MIN_AXIS_MAX = 10 // Otherwise a harmless lag of one entry would fill the plot.

class Plot {
  constructor(figure, title, formatValue, lines) {
    this.formatValue = formatValue
    const caption = document.createElement('figcaption')
    const name = document.createElement('h2')
    name.textContent = title
    this.reading = document.createElement('span')
    this.reading.className = 'reading'
    caption.append(name, this.reading)
    const area = document.createElement('div')
    area.className = 'plot'
    this.svg = document.createElementNS(SVG, 'svg')
    this.svg.setAttribute('viewBox', '0 0 300 100')
    this.svg.setAttribute('preserveAspectRatio', 'none')
    this.svg.setAttribute('role', 'img')
    for (const y of [0, 50, 100]) this.add('line', { x1: 0, x2: 300, y1: y, y2: y, class: 'grid' })
    this.lines = lines.map(([series, style]) => ({ series, path: this.add('path', { class: style }), style }))
    this.dots = lines
      .filter(([, style]) => style !== 'fill')
      .map(([series]) => ({ series, path: this.add('path', { class: `dots ${series}` }) }))
    this.topLabel = document.createElement('span')
    this.topLabel.className = 'top-label'
    area.append(this.svg, this.topLabel)
    const axis = document.createElement('p')
    axis.className = 'axis'
    axis.ariaHidden = 'true'
    axis.append(
      ...['5 min ago', 'now'].map(text => {
        const span = document.createElement('span')
        span.textContent = text
        return span
      }),
    )
    figure.append(caption, area, axis)
    this.title = title
  }

  add(name, attributes) {
    const element = document.createElementNS(SVG, name)
    for (const [key, value] of Object.entries(attributes)) element.setAttribute(key, value)
    this.svg.append(element)
    return element
  }

  render(readingParts) {
    const { samples } = store
    const now = samples.at(-1)?.time ?? 0
    const allSeries = this.lines.map(l => l.series)
    const axisMax = roundUpAxis(Math.max(MIN_AXIS_MAX, ...samples.flatMap(s => allSeries.map(c => s[c] ?? 0))))
    for (const { series, path, style } of this.lines) {
      path.setAttribute('d', buildPath(samples, series, now, axisMax, style === 'fill'))
    }
    for (const { series, path } of this.dots) path.setAttribute('d', buildDots(samples, series, now, axisMax))
    this.topLabel.textContent = this.formatValue(axisMax)
    this.reading.replaceChildren(...readingParts)
    this.svg.setAttribute('aria-label', `${this.title}: ${this.reading.textContent}`)
  }
}

// The smallest of 1, 2, 5, 10, 20, … that is at least n.
function roundUpAxis(n) {
  const step = 10 ** Math.floor(Math.log10(n))
  return [1, 2, 5, 10].map(m => m * step).find(m => m >= n)
}

const isPlotted = (sample, series, now) => Boolean(sample) && sample[series] !== null && sample.time >= now - SPAN_S

function position(sample, series, now, axisMax) {
  return [(SPAN_S - (now - sample.time)).toFixed(1), (100 - (100 * sample[series]) / axisMax).toFixed(1)]
}

// A sample between two gaps is not part of any line. Draw it as a tiny segment with round caps.
function buildDots(samples, series, now, axisMax) {
  const hasPoint = i => isPlotted(samples[i], series, now)
  return samples
    .filter((_sample, i) => hasPoint(i) && !hasPoint(i - 1) && !hasPoint(i + 1))
    .map(sample => `M${position(sample, series, now, axisMax).join(' ')}h0.01`)
    .join('')
}

// Return the SVG path of one series. Missing values leave gaps, and a filled path extends down to 0.
function buildPath(samples, series, now, axisMax, filled) {
  let path = ''
  let previousX = null
  for (const sample of samples) {
    if (!isPlotted(sample, series, now)) {
      if (filled && previousX !== null) path += `L${previousX} 100Z`
      previousX = null
      continue
    }
    const [x, y] = position(sample, series, now, axisMax)
    if (previousX === null && filled) path += `M${x} 100L${x} ${y}`
    else path += `${previousX === null ? 'M' : 'L'}${x} ${y}`
    previousX = x
  }
  return filled && previousX !== null ? `${path}L${previousX} 100Z` : path
}

function small(text) {
  const element = document.createElement('small')
  element.textContent = text
  return element
}

export function createPlots(figures) {
  const ratePlot = new Plot(figures.rate, 'Write throughput', formatNumber, [
    ['rate', 'fill'],
    ['rate', 'solid'],
  ])
  const latencyPlot = new Plot(figures.latency, 'Write latency', formatLatency, [
    ['p99', 'dashed'],
    ['p50', 'solid'],
  ])
  const lagPlot = new Plot(figures.lag, 'Replication lag', formatNumber, [
    ['lag', 'fill'],
    ['lag', 'solid'],
  ])
  return function renderPlots() {
    const { rate, p50 = null, p99, lag } = store.samples.at(-1) ?? {}
    ratePlot.render([formatNumber(rate), small(' ops/s')])
    latencyPlot.render(p50 === null ? ['–'] : [formatLatency(p50), small(` p50 · ${formatLatency(p99)} p99`)])
    lagPlot.render([formatNumber(lag), small(` ${lag === 1 ? 'entry' : 'entries'}${lagDetail()}`)])
  }
}

function lagDetail() {
  const laggingNodes = store.nodes.filter(n => n.up && n.lag_entries > 0).sort((a, b) => b.lag_entries - a.lag_entries)
  const downCount = store.nodes.filter(n => !n.up).length
  if (laggingNodes.length) return ` (${laggingNodes[0].name})`
  return downCount ? ` (${pluralize(downCount, 'node', 'nodes')} down)` : ''
}
