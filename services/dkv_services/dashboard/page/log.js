// The log table, newest command first, with pausing, infinite scrolling and keyboard navigation.
// The list is virtualized: a small pool of elements is reused for the visible rows.

import { setText } from './elements.js'
import { renderRecord } from './failures.js'
import {
  escapeBytes,
  formatDateTime,
  formatLatency,
  formatNumber,
  formatSize,
  formatTime,
  pluralize,
} from './format.js'
import { fetchJson } from './requests.js'
import {
  countRecentlySkipped,
  countRowsAfter,
  isCertificateRejected,
  isNonAdmin,
  MAX_ROWS,
  parseLogRow,
  store,
} from './store.js'

const MAX_PAUSED_ROWS = 20_000
const FETCH_BATCH_SIZE = 500
const MIN_NUMBER_CHARACTERS = 6
const DIGIT_WIDTH_REM = 0.57
const OVERSCAN_ROWS = 4 // Extra rows rendered above and below the viewport.

export class LogView {
  constructor(elements, { filter, onOpen }) {
    Object.assign(this, elements, { filter, onOpen })
    this.pool = []
    this.pausedRows = null // A snapshot of the rows while paused, oldest first.
    this.focusedIndex = 0 // Counted from the top.
    this.endMessage = '' // Explains why no older rows can be loaded.
    this.rows.addEventListener('scroll', () => this.onScroll(), { passive: true })
    this.rows.addEventListener('keydown', event => this.onKeyDown(event))
    this.rows.addEventListener('click', event => this.onClick(event))
    this.rows.addEventListener('focusin', event => event.target !== this.rows && this.pause())
    this.button.addEventListener('click', () => (this.pausedRows ? this.resume() : this.pause()))
    new ResizeObserver(() => this.measure()).observe(this.rows)
  }

  get list() {
    return this.pausedRows ?? store.rows
  }
  rowAt(fromTop) {
    return this.list[this.list.length - 1 - fromTop]
  }

  // Pausing and scrolling

  pause() {
    if (this.pausedRows) return
    this.pausedRows = store.rows.slice()
    this.endMessage = ''
    this.button.textContent = 'Resume'
    this.button.ariaPressed = 'true'
    this.render()
  }

  resume() {
    this.pausedRows = null
    this.focusedIndex = 0
    this.rows.scrollTop = 0
    this.button.textContent = 'Pause'
    this.button.ariaPressed = 'false'
    this.render()
  }

  onScroll() {
    if (this.rows.scrollTop > 2) this.pause()
    this.render()
    const distanceToBottom = this.rows.scrollHeight - this.rows.scrollTop - this.rows.clientHeight
    if (this.pausedRows && distanceToBottom < 10 * this.rowHeight) this.fetchOlder()
  }

  async fetchOlder() {
    const snapshot = this.pausedRows
    if (this.isFetching || this.endMessage || !snapshot.length) return
    if (snapshot.length >= MAX_PAUSED_ROWS) {
      this.endMessage = `Reached the display limit of ${formatNumber(MAX_PAUSED_ROWS)} rows.`
      return
    }
    this.isFetching = true
    const first = snapshot[0]
    const query = new URLSearchParams({
      ...this.filter(),
      before: first.index,
      position: first.position,
      limit: FETCH_BATCH_SIZE,
    })
    try {
      const { rows, end } = await fetchJson(`api/log?${query}`)
      if (this.pausedRows === snapshot) snapshot.unshift(...rows.map(parseLogRow))
      this.endMessage = rows.length ? '' : end
    } catch (error) {
      this.endMessage = `Could not load older entries: ${error.message}`
    } finally {
      this.isFetching = false
      this.render()
    }
  }

  // Keyboard and mouse

  onKeyDown(event) {
    const page = Math.max(1, Math.floor(this.rows.clientHeight / this.rowHeight) - 1)
    const steps = {
      ArrowDown: 1,
      ArrowUp: -1,
      PageDown: page,
      PageUp: -page,
      Home: -Infinity,
      End: Infinity,
    }
    if (event.key in steps) {
      this.focusRow(this.focusedIndex + steps[event.key])
    } else if (event.key === 'Enter' || event.key === ' ') {
      const row = this.rowAt(this.focusedIndex)
      if (row) this.onOpen(row)
    } else {
      return
    }
    event.preventDefault()
  }

  focusRow(fromTop) {
    this.pause()
    this.focusedIndex = Math.max(0, Math.min(this.list.length - 1, fromTop))
    const top = this.focusedIndex * this.rowHeight
    const viewportHeight = this.rows.clientHeight
    if (top < this.rows.scrollTop) {
      this.rows.scrollTop = top
    } else if (top + this.rowHeight > this.rows.scrollTop + viewportHeight) {
      this.rows.scrollTop = top + this.rowHeight - viewportHeight
    }
    this.render()
    this.pool.find(p => p.fromTop === this.focusedIndex)?.element.focus({ preventScroll: true })
  }

  onClick(event) {
    const element = event.target.closest('.row')
    const row = this.pool.find(p => p.element === element)?.row
    if (!row) return
    this.pause()
    const index = this.list.lastIndexOf(row) // Newer rows may have arrived since the last render.
    if (index >= 0) this.focusedIndex = this.list.length - 1 - index
    this.onOpen(row)
  }

  // Rendering

  measure() {
    if (!this.rows.clientHeight) return // The log is hidden.
    const probe = this.pool[0] ?? this.addToPool()
    this.rowHeight = probe.element.offsetHeight || 30
    this.table.style.setProperty('--scrollbar-width', `${this.rows.offsetWidth - this.rows.clientWidth}px`)
    const poolSize = Math.ceil(this.rows.clientHeight / this.rowHeight) + 2 * OVERSCAN_ROWS
    while (this.pool.length < poolSize) this.addToPool()
    while (this.pool.length > poolSize) this.pool.pop().element.remove()
    this.render()
  }

  addToPool() {
    const element = document.createElement('div')
    element.className = 'row'
    element.role = 'row'
    const cells = {}
    for (const name of ['time', 'index', 'marks', 'op', 'key', 'author', 'revision', 'size', 'ms']) {
      cells[name] = document.createElement('span')
      cells[name].className = name
      cells[name].role = 'cell'
      element.append(cells[name])
    }
    this.container.append(element)
    const slot = { element, cells, fromTop: -1, top: -1 }
    this.pool.push(slot)
    return slot
  }

  render() {
    if (!this.rowHeight) return this.measure()
    const total = this.list.length
    const totalHeight = `${total * this.rowHeight}px`
    if (this.container.style.height !== totalHeight) this.container.style.height = totalHeight
    this.table.ariaRowCount = String(total + 1)
    const first = Math.max(0, Math.floor(this.rows.scrollTop / this.rowHeight) - OVERSCAN_ROWS)
    if (!this.pausedRows) this.focusedIndex = 0
    for (let i = 0; i < this.pool.length; i++) {
      const fromTop = first + i
      this.renderRow(this.pool[fromTop % this.pool.length], fromTop, this.rowAt(fromTop))
    }
    this.fitNumberColumns()
    this.renderFooter()
  }

  // Revisions can have 15 digits. Reserve only the width that is needed, and leave the rest to keys.
  fitNumberColumns() {
    for (const column of ['index', 'revision']) {
      const largest = this.list.findLast(row => row[column])?.[column] ?? 0
      const characters = Math.max(MIN_NUMBER_CHARACTERS, formatNumber(largest).length)
      this.table.style.setProperty(`--${column}-width`, `${characters * DIGIT_WIDTH_REM}rem`)
    }
  }

  renderRow(slot, fromTop, row) {
    const { element } = slot
    slot.row = row
    slot.fromTop = row ? fromTop : -1
    element.hidden = !row
    if (!row) return
    const top = fromTop * this.rowHeight
    if (slot.top !== top) {
      element.style.transform = `translateY(${top}px)`
      slot.top = top
      element.ariaRowIndex = String(fromTop + 2)
    }
    element.tabIndex = fromTop === this.focusedIndex ? 0 : -1
    renderRecord(
      row,
      () => this.renderCells(slot, row),
      text => this.renderError(slot, text),
    )
  }

  // The elements are reused, so they still show another row.
  renderError({ element, cells }, text) {
    element.className = 'row bad-record'
    for (const cell of Object.values(cells)) setText(cell, cell === cells.key ? text : '')
  }

  renderCells({ element, cells }, row) {
    const style = `row ${row.errorCode ? 'rejected' : row.key === null && !row.detail ? 'internal' : row.op}`
    if (element.className !== style) element.className = style
    setText(cells.time, formatTime(row.proposedAt))
    cells.time.title = formatDateTime(row.proposedAt)
    setText(cells.index, formatNumber(row.index))
    setText(cells.op, row.errorCode ? 'rejected' : row.op)
    setText(cells.key, escapeBytes(row.key ?? row.detail ?? ''))
    setText(cells.author, row.author)
    setText(cells.revision, row.revision ? formatNumber(row.revision) : '')
    setText(cells.size, row.size === null ? '' : formatSize(row.size))
    setText(cells.ms, row.latencyMs === null ? '' : formatLatency(row.latencyMs))
    this.renderReplicationMarks(cells.marks, row)
  }

  renderReplicationMarks(cell, row) {
    const names = store.nodes.map(n => n.name)
    while (cell.children.length < names.length) cell.append(document.createElement('i'))
    while (cell.children.length > names.length) cell.lastChild.remove()
    const label = names
      .map((name, i) => {
        const [persistedIndex, appliedIndex] = store.logProgress[name] ?? [0, 0]
        const state = row.index <= appliedIndex ? 'applied' : row.index <= persistedIndex ? 'persisted' : ''
        const style = `mark ${state}`
        if (cell.children[i].className !== style) cell.children[i].className = style
        return `${name}: ${state || 'pending'}`
      })
      .join(', ')
    if (cell.title !== label) {
      cell.title = label
      cell.ariaLabel = label
    }
  }

  renderFooter() {
    const names = store.nodes.map(n => n.name).join(', ')
    setText(this.names, names && `Node order: ${names}`)
    this.table.style.setProperty('--marks', `${Math.max(3.25, store.nodes.length * 0.9 + 0.3)}rem`)
    setText(this.status, this.statusMessage())
  }

  statusMessage() {
    if (isNonAdmin()) return 'Viewing the log requires the admin role.'
    if (isCertificateRejected() && !this.list.length) {
      return "Cannot load the log: the dashboard's certificate was rejected."
    }
    const skipped = countRecentlySkipped()
    const skippedNote = skipped ? ` (skipped ${pluralize(skipped, 'row', 'rows')} to keep up with the write rate)` : ''
    if (!this.pausedRows) {
      const { prefix, author, all } = this.filter()
      if (!this.list.length && !store.isLogLoaded) return 'Loading the log…'
      if (!this.list.length && (prefix || author)) return 'No entries match the filter.'
      if (!this.list.length) return all ? 'No recent operations.' : 'No recent writes.'
      return `Live${skippedNote}`
    }
    const newerCount = countRowsAfter(this.pausedRows.at(-1)?.index ?? 0)
    const newerNote =
      newerCount < MAX_ROWS
        ? pluralize(newerCount, 'new row', 'new rows')
        : `more than ${formatNumber(MAX_ROWS)} new rows`
    return `Paused${newerCount ? ` (${newerNote})` : ''}. ${this.endMessage}`
  }
}
