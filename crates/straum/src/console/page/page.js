// The frame of the console: which page is shown, what is wrong, and who has logged in.
import { address, ask, element, field, fill, onSubmit } from './parts.js'
import { showCluster } from './cluster.js'
import { showGroup, showGroups } from './groups.js'
import { problems } from './problems.js'
import { showTopic, showTopics } from './topics.js'

/** So often the page looks again, in milliseconds. */
const PERIOD = 5000

const main = document.getElementById('main')
const pages = { topics: showTopics, topic: showTopic, groups: showGroups, group: showGroup, cluster: showCluster }
let refresh = async () => {}

/** The page and its arguments in the address: #/topic/orders. None if a browser cannot read it. */
function path() {
  try {
    return location.hash.slice(2).split('?')[0].split('/').map(decodeURIComponent)
  } catch {
    return []
  }
}

async function show() {
  const [page, ...names] = path()
  const isComplete = Object.hasOwn(pages, page) && names.filter(Boolean).length >= pages[page].length - 1
  if (!isComplete) return location.replace(address('topics'))
  for (const one of document.querySelectorAll('nav a')) {
    const isCurrent = one.getAttribute('href').startsWith('#/' + page)
    isCurrent ? one.setAttribute('aria-current', 'page') : one.removeAttribute('aria-current')
  }
  document.title = [...names, 'Straum'].join(' – ')
  const place = element('div')
  main.replaceChildren(place)
  refresh = async () => {}
  try {
    const next = await pages[page](place, ...names)
    if (place.isConnected) refresh = next ?? refresh
  } catch (problem) {
    say(place, problem)
  }
}

function say(place, problem) {
  if (problem.status === 401) return showLogin()
  place.prepend(element('p', { role: 'alert' }, problem.message))
}

function showLogin() {
  if (document.getElementById('login')) return
  const status = element('p', { role: 'alert' })
  const form = element('form', { id: 'login' },
    field('User', element('input', { name: 'user', autocomplete: 'username', required: true })),
    field('Password', element('input', { name: 'password', type: 'password', autocomplete: 'current-password', required: true })),
    element('button', { class: 'first' }, 'Log in'))
  onSubmit(form, status, async who => {
    await ask('login', who)
    location.reload()
  })
  refresh = async () => {}
  main.replaceChildren(element('h1', {}, 'Log in'), element('p', { class: 'quiet' }, 'As a user of this broker.'), form, status)
  form.querySelector('input').focus()
}

async function showUser() {
  const about = await ask('about')
  const logOut = element('button', { onclick: () => ask('logout').then(() => location.reload()) }, 'Log out')
  const logIn = element('button', { onclick: showLogin }, 'Log in')
  const user = document.getElementById('user')
  user.replaceChildren(...about.user ? [about.user, ' ', logOut] : about.hasUsers ? [logIn] : [])
}

/** Looks again, unless nobody sees it. */
async function look() {
  if (document.hidden) return
  const place = document.getElementById('problems')
  try {
    await refresh()
    fill(place, await problems())
  } catch (problem) {
    if (problem.status === 401) showLogin()
    else fill(place, element('ul', {}, element('li', {}, problem.message)))
  }
}

addEventListener('hashchange', async () => {
  await show()
  main.focus()
})
await showUser().catch(problem => say(main, problem))
await show()
for (;;) {
  const begun = performance.now()
  await look()
  // A broker that needs long for an answer is asked less often.
  await new Promise(done => setTimeout(done, Math.max(PERIOD, 10 * (performance.now() - begun))))
}
