// The small elements that the tables and the dialog share.

export function line (kind, cells, headed = false) {
  const row = document.createElement('tr')
  row.append(...cells.map((words, i) => {
    const cell = document.createElement(headed && i === 0 ? 'th' : kind)
    cell.textContent = words
    if (cell.tagName === 'TH') cell.scope = headed ? 'row' : 'col'
    return cell
  }))
  return row
}

export function heading (words) {
  const made = document.createElement('h3')
  made.textContent = words
  return made
}

export function list (facts) {
  const made = document.createElement('dl')
  for (const [name, words] of facts) {
    const [term, value] = [document.createElement('dt'), document.createElement('dd')]
    term.textContent = name
    value.textContent = words
    made.append(term, value)
  }
  return made
}

export function button (words, type, style = '') {
  const made = document.createElement('button')
  Object.assign(made, { type, textContent: words, className: style })
  return made
}

// A button that looks like a link.
export function link (words, clicked) {
  const made = button(words, 'button', 'link')
  made.addEventListener('click', clicked)
  return made
}

export function sentence (words, style = '') {
  return Object.assign(document.createElement('p'), { textContent: words, className: style })
}

export function valueBox (text) {
  return Object.assign(document.createElement('pre'), { textContent: text, tabIndex: 0 })
}
