// The console's entry point: routing, sign-in and the polling loop.
import { showAcls } from './acls.js'
import { callApi, session } from './api.js'
import { showCluster } from './cluster.js'
import { badge, button, element, field, input, link, notice, routeUrl, updateContent } from './dom.js'
import { pluralize } from './format.js'
import { showGroup } from './group.js'
import { showGroups } from './groups.js'
import { checkHealth, problemList } from './health.js'
import { showOverview } from './overview.js'
import { showQuotas } from './quotas.js'
import { showTopic } from './topic.js'
import { showTopics } from './topics.js'
import { showUsers } from './users.js'

const POLL_INTERVAL_MS = 5000
const MAX_POLL_INTERVAL_MS = 15000

/** Each page fills a container, and returns a function that loads its data, first and at every poll. */
const PAGES = new Map(Object.entries({
  overview: showOverview, topics: showTopics, topic: showTopic, groups: showGroups, group: showGroup,
  cluster: showCluster, users: showUsers, acls: showAcls, quotas: showQuotas,
}))

const [main, banner, status] = ['main', 'banner', 'status'].map(id => document.getElementById(id))

/** The page that is shown, or null during sign-in. */
let current = null

/** The problems that the last health check found. */
let problems = []

/** Parses the URL fragment, such as `#/topic/orders`, into a page and its arguments. Returns [] if it is malformed. */
function parseRoute() {
  try {
    return location.hash.slice(2).split('?')[0].split('/').map(decodeURIComponent)
  } catch {
    return []
  }
}

function showCurrentPage() {
  const [name, ...args] = parseRoute()
  const show = PAGES.get(name)
  if (!show || args.filter(Boolean).length < show.length - 1) return location.replace(routeUrl('overview'))
  for (const navLink of document.querySelectorAll('#sidebar nav a')) {
    navLink.ariaCurrent = navLink.getAttribute('href').startsWith('#/' + name) ? 'page' : null
  }
  document.querySelector('dialog')?.close()
  document.body.classList.remove('signing-in')
  current = { name, route: routeUrl(name, ...args), container: element('div'), error: element('div', { role: 'alert' }), show: container => show(container, ...args) }
  main.replaceChildren(current.error, current.container)
  showBanner()
  document.title = [args[0], 'Straum'].filter(Boolean).join(' – ')
  return poll()
}

/** Loads the page's data. If that fails, the figures that it shows are marked as outdated. */
async function refreshPage(page) {
  try {
    if (!session.isLoaded) await loadSession()
    page.refresh ??= Promise.resolve(page.show(page.container))
    const refresh = await page.refresh.catch(error => {
      page.refresh = null
      page.container.replaceChildren()
      throw error
    })
    await refresh?.()
    page.hasData = true
    updateContent(page.error)
    page.container.classList.remove('outdated')
  } catch (error) {
    if (error.status === 401) return showSignIn()
    updateContent(page.error, notice('bad', error.message, page.hasData && ' What is shown below is outdated.'))
    page.container.classList.toggle('outdated', Boolean(page.hasData))
  }
}

/** Shows the cluster's status in the sidebar. */
async function refreshHealth() {
  const health = await checkHealth().catch(() => null)
  problems = health?.problems.filter(({ tone }) => tone !== 'neutral') ?? []
  showBanner()
  if (!health) return updateContent(status, badge('Status unknown', 'warning'))
  updateContent(status, link(badge(problems.length ? pluralize(problems.length, 'problem') : 'No problems', problems[0]?.tone ?? 'good'), 'overview'))
}

/** Shows the worst problem above the pages that do not already describe it. */
function showBanner() {
  const worst = problems.find(({ tone }) => tone === 'bad')
  const isShown = worst && current && current.name !== 'overview' && routeUrl(...worst.route) !== current.route
  updateContent(banner, isShown && problemList([{ ...worst, advice: '' }]))
}

const poll = () => current && Promise.all([refreshPage(current), refreshHealth()])

const signOut = () => callApi('logout').then(() => location.reload())

async function loadSession() {
  Object.assign(session, await callApi('about'), { isLoaded: true })
  const controls = session.user ? [element('span', {}, session.user), button('Sign out', signOut)] : session.has_users && button('Sign in', showSignIn)
  updateContent(document.getElementById('user'), controls)
}

function showSignIn() {
  if (document.body.classList.contains('signing-in')) return
  const error = element('div', { role: 'alert' })
  const onsubmit = async event => {
    event.preventDefault()
    try {
      await callApi('login', Object.fromEntries(new FormData(form)))
      location.reload()
    } catch (failure) {
      updateContent(error, notice('bad', failure.message))
    }
  }
  const allowsAnonymous = session.isLoaded && !session.user
  const form = element('form', { class: 'card sign-in', onsubmit },
    element('h1', {}, 'Sign in'), element('p', { class: 'muted' }, 'Use your SASL username and password.'),
    field('Username', input('user', { autocomplete: 'username', required: true })),
    field('Password', input('password', { type: 'password', autocomplete: 'current-password', required: true })),
    error, element('button', { class: 'primary' }, 'Sign in'), allowsAnonymous && button('Continue without signing in', signOut))
  current = null
  document.querySelector('dialog')?.close()
  document.body.classList.add('signing-in')
  banner.replaceChildren()
  main.replaceChildren(form)
  form.querySelector('input').focus()
}

document.getElementById('skip').addEventListener('click', () => main.focus())
addEventListener('refresh', poll)
addEventListener('visibilitychange', () => document.hidden || poll())
addEventListener('hashchange', () => {
  showCurrentPage()
  main.focus({ preventScroll: true })
})

if (!location.hash) history.replaceState(null, '', routeUrl('overview'))
let [startedAt, polling] = [performance.now(), showCurrentPage()]
for (;;) {
  await polling
  // Back off when the brokers respond slowly.
  const pauseMs = Math.min(Math.max(POLL_INTERVAL_MS, 4 * (performance.now() - startedAt)), MAX_POLL_INTERVAL_MS)
  await new Promise(resolve => setTimeout(resolve, pauseMs))
  startedAt = performance.now()
  polling = document.hidden || poll()
}
