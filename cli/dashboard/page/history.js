// The history of a key, in its dialog. A value is fetched only when the user asks for it.

import { heading, line, link, sentence, valueBox } from './elements.js'
import { ask } from './requests.js'
import { base64, bytes, bytesOf, count, dayAndTime, readable } from './words.js'

// Returns an element that fills itself. So a late answer cannot reach the dialog of another key.
export function historyOf (key) {
  const [whole, table, foot] = ['div', 'table', 'div'].map(tag => document.createElement(tag))
  whole.append(heading('History'), table, foot)

  async function load (token) {
    foot.replaceChildren(sentence('Asking…'))
    try {
      const page = await ask(`api/history?${new URLSearchParams({ key: base64(key), token })}`)
      const rows = page.versions.map(version => versionRow(key, version))
      if (!token && rows.length) table.append(line('th', ['Revision', 'When', 'Author', 'What']))
      table.append(...rows)
      if (token) rows.map(row => row.querySelector('button')).find(Boolean)?.focus()
      const end = table.rows.length ? 'Nothing older is kept.' : 'No change of this key is kept.'
      foot.replaceChildren(page.token ? link('Show older changes', () => load(page.token)) : sentence(end, 'muted'))
    } catch (error) {
      foot.replaceChildren(sentence(error.message, 'wrong'))
    }
  }

  load('')
  return whole
}

function versionRow (key, { revision, wall, author, size, lease }) {
  const deleted = lease ? `lease ${author ? 'revoked' : 'expired'}` : 'delete'
  const row = line('td', [count(revision), dayAndTime(wall), author || '–', deleted], true)
  if (size === null) return row
  const opener = link(`put ${bytes(size)}`, () => {
    const wasOpen = opener.ariaExpanded === 'true'
    opener.ariaExpanded = String(!wasOpen)
    if (wasOpen) row.nextSibling.remove()
    else row.after(valueRow(key, revision))
  })
  Object.assign(opener, { title: 'Show this value', ariaExpanded: 'false' })
  row.lastChild.replaceChildren(opener)
  return row
}

function valueRow (key, revision) {
  const row = line('td', ['Asking…'])
  const cell = Object.assign(row.firstChild, { colSpan: 4 })
  ask(`api/key?${new URLSearchParams({ key: base64(key), revision })}`)
    .then(found => {
      const value = bytesOf({ base64: found.value })
      const cut = value.length < found.size
      cell.replaceChildren(valueBox(readable(value, cut)), cut ? `These are the first ${bytes(value.length)}.` : '')
    })
    .catch(error => cell.replaceChildren(sentence(error.message, 'wrong')))
  return row
}
