// The dialog for a row of the log: what the command was, and when each node had its entry.

import { $, facts, headRow, link, make, redraw, row } from './elements.js'
import { ask } from './requests.js'
import { urlOfKey } from './route.js'
import { bytes, count, keyOf, ms, shown, timeOfDay } from './words.js'

const AGAIN_MS = 1_000
const dialog = $('entry')
let open = null // the command that is shown

$('entry-close').addEventListener('click', () => dialog.close())
dialog.addEventListener('click', event => event.target === dialog && dialog.close())
addEventListener('hashchange', () => dialog.close())

export function showEntry (command) {
  const { index, op, refused, key, detail, author, revision, size, term, wall } = open = { ...command }
  $('entry-title').textContent = `Entry ${count(index)}`
  $('entry-facts').replaceChildren(facts([
    ['What', refused ? `${op}, refused: ${refused.replaceAll('_', ' ')}` : op],
    ...(key === null ? [] : [['Key', link(make('code', shown(key)), urlOfKey(keyOf(key)))]]),
    ...(detail ? [['Change', shown(detail)]] : []),
    ['Author', author || '–'], ['Revision', revision ? count(revision) : '–'], ['Size', bytes(size)],
    ['Term', count(term)], ['Proposed', timeOfDay(wall)], ['Latency', ms(command.ms)]
  ]))
  $('entry-nodes').replaceChildren()
  dialog.showModal()
  dialog.querySelector('a')?.focus()
  showNodes(open)
}

// Asks again while the dialog is open, because a slow node reports the entry later.
async function showNodes (command) {
  if (command !== open || !dialog.open) return
  const answer = await ask(`api/entry?index=${command.index}&term=${command.term}`).catch(() => null)
  if (!answer) return
  setTimeout(showNodes, AGAIN_MS, command)
  if (command !== open || !answer.nodes.length) return
  const rows = answer.nodes.map(([name, received, ...times]) => (
    row([name, timeOfDay(received), ...times.map(time => (time === null ? '–' : `+${ms(time)}`))])
  ))
  const heads = headRow(['Node', 'came at', 'saved', 'committed', 'applied'])
  redraw($('entry-nodes'), [make('h3', 'On each node'), make('table', [heads, ...rows])])
}
