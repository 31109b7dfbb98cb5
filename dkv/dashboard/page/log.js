// The list of commands, the newest on top, with pause, scrolling back and a row for the keyboard. Only
// the visible rows have elements, which are reused, so the page never grows.

import { say } from './elements.js'
import { ask } from './requests.js'
import { isLimited, isRefused, newerThan, ROWS_MAX, rowOf, skippedLately, store } from './store.js'
import { bytes, count, ms, plural, shown } from './words.js'

const VIEW_MAX = 20_000 // rows of a paused list, including older ones that were fetched
const OLDER = 500 // rows that are fetched at a time
const AHEAD = 4 // rows beyond the visible ones that are filled, too

export class LogView {
  constructor (parts, { filter, open }) {
    Object.assign(this, parts, { filter, open })
    this.pool = []
    this.frozen = null // the rows of a paused list, the oldest first
    this.chosen = 0 // the row that has the keyboard focus, from the top
    this.end = '' // a sentence that says why there are no older rows
    this.rows.addEventListener('scroll', () => this.scrolled(), { passive: true })
    this.rows.addEventListener('keydown', event => this.pressed(event))
    this.rows.addEventListener('click', event => this.clicked(event))
    this.rows.addEventListener('focusin', event => event.target !== this.rows && this.pause())
    this.button.addEventListener('click', () => (this.frozen ? this.resume() : this.pause()))
    new ResizeObserver(() => this.measure()).observe(this.rows)
  }

  get list () { return this.frozen ?? store.rows }
  at (fromTop) { return this.list[this.list.length - 1 - fromTop] }

  // -- pause and scrolling back ------------------------------------------------------------------
  pause () {
    if (this.frozen) return
    this.frozen = store.rows.slice()
    this.end = ''
    this.button.textContent = 'Resume'
    this.button.ariaPressed = 'true'
    this.draw()
  }

  resume () {
    this.frozen = null
    this.chosen = 0
    this.rows.scrollTop = 0
    this.button.textContent = 'Pause'
    this.button.ariaPressed = 'false'
    this.draw()
  }

  scrolled () {
    if (this.rows.scrollTop > 2) this.pause()
    this.draw()
    const left = this.rows.scrollHeight - this.rows.scrollTop - this.rows.clientHeight
    if (this.frozen && left < 10 * this.height) this.fetchOlder()
  }

  async fetchOlder () {
    const view = this.frozen
    if (this.fetching || this.end || !view.length) return
    if (view.length >= VIEW_MAX) {
      this.end = `The page shows at most ${count(VIEW_MAX)} rows.`
      return
    }
    this.fetching = true
    const first = view[0]
    const query = new URLSearchParams({
      ...this.filter(), before: first.index, position: first.position, limit: OLDER
    })
    try {
      const { rows, end } = await ask(`api/log?${query}`)
      if (this.frozen === view) view.unshift(...rows.map(rowOf))
      this.end = rows.length ? '' : end
    } catch (error) {
      this.end = `Older rows could not be fetched: ${error.message}`
    } finally {
      this.fetching = false
      this.draw()
    }
  }

  // -- keyboard and mouse ------------------------------------------------------------------------
  pressed (event) {
    const page = Math.max(1, Math.floor(this.rows.clientHeight / this.height) - 1)
    const steps = {
      ArrowDown: 1, ArrowUp: -1, PageDown: page, PageUp: -page, Home: -Infinity, End: Infinity
    }
    if (event.key in steps) {
      this.choose(this.chosen + steps[event.key])
    } else if (event.key === 'Enter' || event.key === ' ') {
      const row = this.at(this.chosen)
      if (row) this.open(row)
    } else {
      return
    }
    event.preventDefault()
  }

  choose (fromTop) {
    this.pause()
    this.chosen = Math.max(0, Math.min(this.list.length - 1, fromTop))
    const [top, room] = [this.chosen * this.height, this.rows.clientHeight]
    if (top < this.rows.scrollTop) this.rows.scrollTop = top
    else if (top + this.height > this.rows.scrollTop + room) this.rows.scrollTop = top + this.height - room
    this.draw()
    this.pool.find(p => p.fromTop === this.chosen)?.element.focus({ preventScroll: true })
  }

  clicked (event) {
    const element = event.target.closest('.row')
    const row = this.pool.find(p => p.element === element)?.row
    if (!row) return
    this.pause()
    const place = this.list.lastIndexOf(row) // newer rows may have come since it was drawn
    if (place >= 0) this.chosen = this.list.length - 1 - place
    this.open(row)
  }

  // -- drawing -----------------------------------------------------------------------------------
  measure () {
    if (!this.rows.clientHeight) return // another view is shown
    const probe = this.pool[0] ?? this.addToPool()
    this.height = probe.element.offsetHeight || 30
    this.table.style.setProperty('--bar', `${this.rows.offsetWidth - this.rows.clientWidth}px`)
    const needed = Math.ceil(this.rows.clientHeight / this.height) + 2 * AHEAD
    while (this.pool.length < needed) this.addToPool()
    while (this.pool.length > needed) this.pool.pop().element.remove()
    this.draw()
  }

  addToPool () {
    const element = document.createElement('div')
    element.className = 'row'
    element.role = 'row'
    const cells = {}
    for (const name of ['index', 'marks', 'op', 'key', 'author', 'revision', 'size', 'ms']) {
      cells[name] = document.createElement('span')
      cells[name].className = name
      cells[name].role = 'cell'
      element.append(cells[name])
    }
    this.window.append(element)
    const made = { element, cells, fromTop: -1, top: -1 }
    this.pool.push(made)
    return made
  }

  draw () {
    if (!this.height) return this.measure()
    const total = this.list.length
    const tall = `${total * this.height}px`
    if (this.window.style.height !== tall) this.window.style.height = tall
    this.table.ariaRowCount = String(total + 1)
    const first = Math.max(0, Math.floor(this.rows.scrollTop / this.height) - AHEAD)
    if (!this.frozen) this.chosen = 0
    for (let i = 0; i < this.pool.length; i++) {
      const fromTop = first + i
      this.fill(this.pool[fromTop % this.pool.length], fromTop, this.at(fromTop))
    }
    this.drawFooter()
  }

  fill (slot, fromTop, row) {
    const { element, cells } = slot
    slot.row = row
    slot.fromTop = row ? fromTop : -1
    element.hidden = !row
    if (!row) return
    const top = fromTop * this.height
    if (slot.top !== top) {
      element.style.transform = `translateY(${top}px)`
      slot.top = top
      element.ariaRowIndex = String(fromTop + 2)
    }
    element.tabIndex = fromTop === this.chosen ? 0 : -1
    const style = `row ${row.refused ? 'refused' : row.key === null && !row.detail ? 'inner' : row.op}`
    if (element.className !== style) element.className = style
    say(cells.index, count(row.index))
    say(cells.op, row.refused ? 'refused' : row.op)
    say(cells.key, shown(row.key ?? row.detail ?? ''))
    say(cells.author, row.author)
    say(cells.revision, row.revision ? count(row.revision) : '')
    say(cells.size, row.size === null ? '' : bytes(row.size))
    say(cells.ms, row.ms === null ? '' : ms(row.ms))
    this.fillMarks(cells.marks, row)
  }

  fillMarks (cell, row) {
    const names = store.nodes.map(n => n.name)
    while (cell.children.length < names.length) cell.append(document.createElement('i'))
    while (cell.children.length > names.length) cell.lastChild.remove()
    const told = names.map((name, i) => {
      const [saved, applied] = store.marks[name] ?? [0, 0]
      const state = row.index <= applied ? 'applied' : row.index <= saved ? 'saved' : ''
      const style = `mark ${state}`
      if (cell.children[i].className !== style) cell.children[i].className = style
      return `${name} ${state || 'not yet'}`
    }).join(', ')
    if (cell.title !== told) {
      cell.title = told
      cell.ariaLabel = told
    }
  }

  drawFooter () {
    const names = store.nodes.map(n => n.name).join(', ')
    say(this.names, names && `on ${names}`)
    this.table.style.setProperty('--marks', `${Math.max(3.25, store.nodes.length * 0.9 + 0.3)}rem`)
    say(this.words, this.sentence())
  }

  sentence () {
    if (isLimited()) return 'Only an admin may read the log.'
    if (isRefused() && !this.list.length) return 'The log is not shown, because the certificate is refused.'
    const skipped = skippedLately()
    const left = skipped
      ? ` ${plural(skipped, 'command was', 'commands were')} left out, because there are too many to show.`
      : ''
    if (!this.frozen) {
      const { prefix, author, all } = this.filter()
      if (!this.list.length && !store.isLogRead) return 'Waiting for the log…'
      if (!this.list.length) return prefix || author ? 'No command matches yet.' : `No ${all ? 'command came' : 'key was changed'} lately.`
      return `Live.${left}`
    }
    const newer = newerThan(this.frozen.at(-1)?.index ?? 0)
    const words = newer < ROWS_MAX ? `${count(newer)} newer` : `more than ${count(ROWS_MAX)} newer`
    return `Paused${newer ? `, ${words}` : ''}. ${this.end}`
  }
}
