// The dialog for one key: the log entry that was clicked, the key's history, and its current value,
// which is fetched only when the user asks for it. If the dashboard allows writes, the key can be
// changed here, but only if it still has the revision that is shown.

import { button, heading, line, list, sentence, valueBox } from './elements.js'
import { historyOf } from './history.js'
import { ask } from './requests.js'
import { store } from './store.js'
import { base64, bytes, bytesOf, count, dayAndTime, ms, readable, shown, timeOfDay, typed } from './words.js'

const $ = id => document.getElementById(id)
const dialog = $('inspect')
let opened = 0 // counts dialogs and requests, so that late answers to earlier ones are ignored
let asked = 0

export function start () {
  $('inspect-close').addEventListener('click', () => dialog.close())
  dialog.addEventListener('click', event => event.target === dialog && dialog.close())
  $('inspect-form').addEventListener('submit', event => {
    event.preventDefault()
    showValue()
  })
}

export const inspectKey = key => inspect(null, key)

export function inspect (row, key = row?.key ?? null) {
  opened++
  asked++
  $('inspect-title').textContent = row ? `Entry ${count(row.index)}` : key === null ? 'Look up a key' : 'Key'
  $('inspect-form').hidden = Boolean(row) && key === null
  $('inspect-key').value = key === null ? '' : shown(key)
  for (const id of ['inspect-entry', 'inspect-now', 'inspect-write']) $(id).replaceChildren()
  $('inspect-history').replaceChildren(key === null ? '' : historyOf(bytesOf(key)))
  dialog.showModal()
  if (key === null) $(row ? 'inspect-close' : 'inspect-key').focus()
  else $('inspect-form').querySelector('button').focus()
  if (row) showEntry(row)
}

// -- the entry -----------------------------------------------------------------------------------
function showEntry (row) {
  const facts = [
    ['What', row.refused ? `${row.op}, refused: ${row.refused.replaceAll('_', ' ')}` : row.op], ['Author', row.author || '–'], ['Revision', row.revision ? count(row.revision) : '–'],
    ['Size', row.size === null ? '–' : bytes(row.size)], ['Term', count(row.term)],
    ['Proposed', timeOfDay(row.wall)], ['Latency', ms(row.ms)]
  ]
  if (row.detail) facts.splice(1, 0, ['Change', shown(row.detail)])
  $('inspect-entry').replaceChildren(heading('In the log'), list(facts))
  showNodes(row, opened)
}

// Asks again while the dialog is open, because a slow node reports the entry later.
async function showNodes (row, mine) {
  if (mine !== opened || !dialog.open) return
  const answer = await ask(`api/entry?index=${row.index}&term=${row.term}`).catch(() => null)
  if (!answer) return
  const { nodes } = answer
  setTimeout(showNodes, 1000, row, mine)
  if (mine !== opened || !nodes.length) return
  const table = document.createElement('table')
  table.append(line('th', ['Node', 'came at', 'saved', 'committed', 'applied']))
  for (const [name, received, ...times] of nodes) {
    const words = times.map(t => (t === null ? '–' : `+${ms(t)}`))
    table.append(line('td', [name, timeOfDay(received), ...words], true))
  }
  const before = $('inspect-entry').querySelector('table')
  if (!before) $('inspect-entry').append(heading('On each node'), table)
  else if (!before.isEqualNode(table)) before.replaceWith(table)
}

// -- its value -----------------------------------------------------------------------------------
async function showValue () {
  const mine = ++asked
  const key = typed($('inspect-key').value)
  say('inspect-now', 'Asking…')
  $('inspect-history').replaceChildren(historyOf(key))
  try {
    const found = await ask(`api/key?${new URLSearchParams({ key: base64(key) })}`)
    if (mine === asked) fillValue(key, found)
  } catch (error) {
    if (mine === asked) say('inspect-now', error.message, 'wrong')
  }
}

function fillValue (key, found) {
  if (!found.found) {
    say('inspect-now', 'There is no such key now.')
    if (store.token) offerWrite(key, '', 0)
    return
  }
  const value = bytesOf({ base64: found.value })
  const cut = value.length < found.size
  const text = readable(value, cut)
  const facts = [
    ['Revision', `${count(found.revision)}, version ${count(found.version)}, since ${count(found.created)}`],
    ['Put by', found.author], ['When', dayAndTime(found.wall)],
    ['Size', bytes(found.size) + (cut ? `, of which the first ${bytes(value.length)}` : '')]
  ]
  if (found.lease) facts.push(['Lease', found.lease])
  $('inspect-now').replaceChildren(heading('Now'), list(facts), valueBox(text))
  if (store.token) offerWrite(key, cut || !isText(value) ? null : text, found.revision)
}

function isText (array) {
  try {
    return new TextDecoder('utf-8', { fatal: true }).decode(array) !== null
  } catch {
    return false
  }
}

// -- writes --------------------------------------------------------------------------------------
function offerWrite (key, text, revision) {
  const form = document.createElement('form')
  const words = document.createElement('p')
  words.role = 'status'
  const buttons = document.createElement('div')
  buttons.className = 'buttons'
  const area = document.createElement('textarea')
  if (text !== null) {
    const label = document.createElement('label')
    label.append('New value', area)
    area.rows = 5
    area.value = text
    form.append(label)
    buttons.append(button('Save', 'submit', 'first'))
  } else {
    form.append('Use dkvctl put to change this value: it is not text, or too long for this page.')
  }
  if (revision) buttons.append(deleter(() => write('delete', { key: base64(key), expected: revision }, words)))
  form.append(buttons, words)
  form.addEventListener('submit', event => {
    event.preventDefault()
    write('put', { key: base64(key), value: area.value, expected: revision }, words)
  })
  $('inspect-write').replaceChildren(heading(revision ? 'Change it' : 'Put it'), form)
}

// A button that must be clicked twice.
function deleter (done) {
  const made = button('Delete', 'button')
  made.addEventListener('click', () => {
    if (made.textContent === 'Delete') made.textContent = 'Delete it for good'
    else done()
  })
  return made
}

async function write (what, body, words) {
  words.textContent = 'Asking…'
  words.className = ''
  try {
    const done = await ask(`api/${what}`, {
      method: 'POST',
      headers: { 'Content-Type': 'application/json', 'X-Dkv-Token': store.token },
      body: JSON.stringify(body)
    })
    words.textContent = what === 'put' ? `Done, revision ${count(done.revision)}.` : 'Deleted.'
    showValue()
  } catch (error) {
    words.textContent = error.message
    words.className = 'wrong'
  }
}

// -- small things --------------------------------------------------------------------------------
function say (id, words, style = '') {
  $(id).replaceChildren(sentence(words, style))
  $('inspect-write').replaceChildren()
}
