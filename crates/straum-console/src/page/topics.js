// The topic list, and the creation of topics.
import { callApi } from './api.js'
import { openDialog, optionalNumber, parsePairs } from './dialogs.js'
import {
  action, button, card, dropdown, element, emptyState, field, filterBox, footnote, input, link, pageHeader, requestRefresh, routeUrl, table,
  unknownsNotice, updateContent,
} from './dom.js'
import { formatBytes, formatDuration, formatNumber, formatRate, toRates, UNKNOWN } from './format.js'

export const COUNT_NOTE = 'Messages are estimated from offsets, which also count transaction markers, and aborted and compacted records. ' +
  'Sizes are approximate, and need the Describe permission on the cluster.'

export const configValue = (configs, name) => configs?.find(config => config.name === name)?.value

/** Summarizes a topic's retention limits and cleanup policy. */
export function formatRetention(configs) {
  if (!configs) return UNKNOWN
  const [policy, ms, bytes] = ['cleanup.policy', 'retention.ms', 'retention.bytes'].map(name => configValue(configs, name))
  const limits = [ms >= 0 && formatDuration(Number(ms)), bytes >= 0 && `${formatBytes(bytes)} per partition`].filter(Boolean)
  const deletion = policy.includes('delete') && limits.join(' or ')
  return [deletion, policy.includes('compact') && 'compacted'].filter(Boolean).join(', ') || 'unlimited'
}

/** Formats the number of messages. In a compacted topic, it may be far fewer than the offsets. */
export const formatMessageCount = ({ offsets, configs }) =>
  (offsets > 0 && configValue(configs, 'cleanup.policy')?.includes('compact') ? '≤ ' : '') + formatNumber(offsets)

const COLUMNS = [['Topic', 'name'], ['Partitions', 'number'], ['Messages (est.)', 'number'], ['Size', 'number'], ['Produce rate', 'number'], ['Retention']]

const topicRow = topic => [
  link(topic.name, 'topic', topic.name), formatNumber(topic.partition_count), formatMessageCount(topic), formatBytes(topic.bytes),
  formatRate(toRates(topic.traffic, topic.interval_ms).produced), formatRetention(topic.configs),
]

export function showTopics(container) {
  let skip = 0
  const turnTo = first => {
    skip = first
    requestRefresh()
  }
  const [filter, list] = [filterBox('Filter topics', () => turnTo(0)), element('div')]
  container.append(pageHeader('Topics', button('Create topic', openCreateDialog, { class: 'primary' })), filter, list)
  return async () => {
    const query = { name: filter.value, skip }
    const { topics, count, page_size, unknowns } = await callApi('topics', query)
    if (query.name !== filter.value || query.skip !== skip) return // A newer request is in flight.
    if (skip > 0 && !topics.length) return turnTo(0)
    const placeholder = query.name ? emptyState('No topics match the filter') : emptyState('No topics yet', 'Create one to start producing messages.')
    const pager = count > page_size && element('div', { class: 'pager' },
      `${formatNumber(skip + 1)}–${formatNumber(skip + topics.length)} of ${formatNumber(count)}`,
      action('Previous', () => turnTo(skip - page_size), skip === 0 && 'This is the first page.'),
      action('Next', () => turnTo(skip + page_size), skip + page_size >= count && 'This is the last page.'))
    updateContent(list, unknownsNotice(unknowns), card(null, topics.length ? table(COLUMNS, topics.map(topicRow)) : placeholder), pager, count > 0 && footnote(COUNT_NOTE))
  }
}

const DAY_MS = 86400e3
const RETENTIONS = [['', 'Cluster default'], ...[DAY_MS / 24, DAY_MS, 7 * DAY_MS, 30 * DAY_MS].map(ms => [ms, formatDuration(ms)]), [-1, 'Unlimited']]
const POLICIES = [['', 'Cluster default'], ['delete', 'Delete old messages'], ['compact', 'Compact by key'], ['compact,delete', 'Compact and delete']]

const openCreateDialog = () => openDialog({
  title: 'Create topic',
  content: [
    field('Name', input('topic', { required: true, maxlength: 249 })),
    field('Partitions', input('partitions', { type: 'number', min: 1, max: 2 ** 31 - 1, placeholder: 'Cluster default' })),
    element('div', { class: 'row' }, field('Retention', dropdown('retention', RETENTIONS)), field('Cleanup policy', dropdown('policy', POLICIES))),
    field('Other configs', element('textarea', { name: 'configs', rows: 2, placeholder: 'max.message.bytes=2000000' }), { hint: 'One name=value per line.' }),
  ],
  submitLabel: 'Create',
  submit: async ({ topic, partitions, retention, policy, configs }) => {
    const chosen = [['retention.ms', retention], ['cleanup.policy', policy]].filter(([, value]) => value)
    await callApi('create-topic', { topic, partitions: optionalNumber(partitions), configs: [...new Map([...chosen, ...parsePairs(configs, '=')])] })
    location.hash = routeUrl('topic', topic)
    return `Created topic ${topic}.`
  },
})
