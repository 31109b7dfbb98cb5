// Requests to the dashboard, and the secret that each of them shows.
//
// The secret is in the browser's storage, which belongs to one scheme, host and port, and which the
// browser never sends. Its name there has the path, because a proxy may serve several dashboards.

const NAME = `dkv-secret ${new URL('.', location).pathname}`

// The secret of the link. It is stored only when the dashboard has accepted it, so that a link of
// somebody else cannot replace the right one.
let linked = new URLSearchParams(location.hash.slice(1)).get('secret')
if (linked !== null) history.replaceState(null, '', './')

export function keepSecret (secret) {
  try {
    localStorage.setItem(NAME, secret)
    linked = null
  } catch {
    // without storage only the link works, until the page is closed
  }
}

export function secret () {
  try {
    return linked || localStorage.getItem(NAME)
  } catch {
    return null
  }
}

const sentence = words => words.replace(/^[a-z]+ /, first => first[0].toUpperCase() + first.slice(1)).replace(/\.?$/, '.')

// Throws an error with a sentence for the user, and with the `status` if there was an answer.
async function request (url, options = {}) {
  const headers = { ...options.headers, 'X-Dkv-Secret': encodeURIComponent(secret() ?? '') }
  const answer = await fetch(url, { ...options, headers, redirect: 'error' }).catch(() => {
    throw new Error('The dashboard does not answer.')
  })
  if (!answer.ok) {
    const { words } = await answer.json().catch(() => ({})) // a proxy's own errors are HTML
    const error = new Error(words ? sentence(words) : `The dashboard does not answer (status ${answer.status}).`)
    throw Object.assign(error, { status: answer.status })
  }
  if (linked) keepSecret(linked)
  return answer
}

export const ask = async (url, options) => (await request(url, options)).json()

// The messages of a stream of server-sent events. EventSource cannot send a header.
export async function * messages (url, signal) {
  const reader = (await request(url, { signal })).body.pipeThrough(new TextDecoderStream()).getReader()
  let rest = ''
  for (let part = await reader.read(); !part.done; part = await reader.read()) {
    const events = (rest + part.value).split('\n\n')
    rest = events.pop()
    for (const event of events) yield JSON.parse(event.slice('data: '.length))
  }
}
