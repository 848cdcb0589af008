// The page of one topic: its messages, consumers, partitions, configuration and charts, and the actions on it.
import { allows, callApi } from './api.js'
import { chartPanel, CHARTS } from './charts.js'
import { confirmDestruction, openDialog, optionalNumber, parsePairs } from './dialogs.js'
import {
  action, badge, button, card, checkbox, element, emptyState, field, footnote, input, link, muted, notice, pageHeader, routeUrl, stats, table,
  unknownsNotice, updateContent,
} from './dom.js'
import { formatByteRate, formatBytes, formatDuration, formatNumber, formatRate, pluralize, sumBy, toRates, UNKNOWN } from './format.js'
import { groupList } from './groups.js'
import { messageBrowser } from './messages.js'
import { COUNT_NOTE, formatMessageCount, formatRetention } from './topics.js'

/** Each tab fills a panel, and returns a function that updates it with the topic's latest description. */
const TABS = new Map([
  ['messages', ['Messages', showMessages]],
  ['consumers', ['Consumers', showConsumers]],
  ['partitions', ['Partitions', panel => topic => updateContent(panel, partitionList(topic))]],
  ['configuration', ['Configuration', panel => topic => updateContent(panel, configList(topic))]],
  ['charts', ['Charts', showCharts]],
])

export function showTopic(container, name, tab = 'messages') {
  const [summary, panel] = [element('div'), element('div')]
  const tabLinks = [...TABS].map(([id, [label]]) => element('a', { href: routeUrl('topic', name, id), 'aria-current': id === tab && 'page' }, label))
  const tabs = element('nav', { class: 'tabs', 'aria-label': 'Topic', hidden: true }, tabLinks)
  summary.append(pageHeader(name, [], link('Topics', 'topics')))
  container.append(summary, tabs, panel)
  let topic, updatePanel
  return async () => {
    topic = await callApi('topic', { topic: name })
    const lacks = (operation, label) => !allows(topic, operation) && `This needs the ${label} permission on the topic.`
    updateContent(summary,
      pageHeader(name, [
        action('Produce message', () => openProduceDialog(topic, panel), lacks('WRITE', 'Write'), 'primary'),
        action('Add partitions', () => openGrowDialog(topic), lacks('ALTER', 'Alter')),
        action('Empty', () => confirmEmptying(topic, panel), lacks('DELETE', 'Delete'), 'danger'),
        action('Delete', () => confirmDeletion(topic), lacks('DELETE', 'Delete'), 'danger'),
      ], link('Topics', 'topics')),
      unknownsNotice(topic.unknowns), unstableNotice(topic), topicStats(topic))
    tabs.hidden = false
    updatePanel ??= (TABS.get(tab) ?? TABS.get('messages'))[1](panel, topic)
    await updatePanel(topic)
  }
}

function topicStats(topic) {
  const rates = toRates(topic.traffic, topic.interval_ms)
  const traffic = (label, bytes, messages) => bytes == null ? [label, UNKNOWN] : [label, formatRate(messages), formatByteRate(bytes)]
  return stats([
    ['Messages (est.)', formatMessageCount(topic), 'from offsets'], ['Size', formatBytes(topic.bytes)], ['Partitions', formatNumber(topic.partition_count)],
    traffic('Produced', rates.producedBytes, rates.produced), traffic('Consumed', rates.fetchedBytes, rates.fetched), ['Retention', formatRetention(topic.configs)],
  ])
}

function unstableNotice({ partitions }) {
  const hidden = sumBy(partitions, ({ end, stable }) => stable == null ? 0 : end - stable)
  return hidden > 0 && notice('neutral', `An open transaction hides ${pluralize(hidden, 'offset')} from this page and from read_committed consumers until it ends.`)
}

function showMessages(panel, topic) {
  if (allows(topic, 'READ')) messageBrowser(panel, topic)
  else panel.append(card(null, emptyState('Not authorized', 'Messages need the Read permission on the topic.')))
  return () => {}
}

function showConsumers(panel, { name }) {
  const ifNone = emptyState('No consumer groups read this topic', 'Consumers without a group, or that neither subscribe nor commit, are not known to the broker.')
  return async () => updateContent(panel, groupList(await callApi('groups', { topic: name }), ifNone, name))
}

function showCharts(panel, { name }) {
  const charts = chartPanel({ topic: name }, [CHARTS.bytes, CHARTS.messages])
  panel.append(charts.element)
  return charts.refresh
}

function partitionList({ partitions }) {
  const columns = ['Partition', 'Leader', 'Start offset', 'End offset', 'Messages (est.)', 'Size'].map(label => [label, 'number'])
  const rows = partitions.map(({ partition, leader, start, end, bytes }) =>
    [String(partition), String(leader ?? UNKNOWN), formatNumber(start), formatNumber(end), formatNumber(end == null ? null : end - start), formatBytes(bytes)])
  return [card(null, table(columns, rows)), footnote(COUNT_NOTE)]
}

const RETENTION_CONFIGS = ['retention.ms', 'retention.bytes']
const COMMON_CONFIGS = [...RETENTION_CONFIGS, 'cleanup.policy', 'max.message.bytes']

/** Returns a readable form of a duration or size in a config, or null. */
function explainConfig({ name, value }, minValue = 1000) {
  if (!(value?.trim() && value >= minValue && value <= Number.MAX_SAFE_INTEGER)) return null
  return name.endsWith('.ms') ? formatDuration(Number(value)) : name.endsWith('.bytes') ? formatBytes(Number(value)) : null
}

function configList(topic) {
  if (!topic.configs) return card(null, emptyState('Not authorized', 'The configuration needs the DescribeConfigs permission on the topic.'))
  const isOverride = config => config.source === 'topic'
  const isCommon = config => COMMON_CONFIGS.includes(config.name)
  const configs = topic.configs.toSorted((a, b) => isOverride(b) - isOverride(a) || isCommon(b) - isCommon(a))
  return card(null, table([['Name', 'name'], ['Value'], ['Source'], ['', 'controls']], configs.map(config => [
    config.name, [element('code', {}, config.value ?? ''), explainConfig(config) && muted(` (${explainConfig(config)})`)],
    isOverride(config) ? badge('Topic', 'accent') : muted(config.source === 'default' ? 'Default' : 'Cluster'),
    !config.is_read_only && allows(topic, 'ALTER_CONFIGS') && button('Edit', () => openConfigDialog(topic.name, config), { 'aria-label': `Edit ${config.name}` }),
  ])))
}

function openConfigDialog(topic, { name, value, source }) {
  const explain = value => explainConfig({ name, value }, 0) ?? ''
  const meaning = element('span', {}, explain(value))
  const valueInput = input('value', { value, oninput: () => { meaning.textContent = explain(valueInput.value) } })
  const deletesMessages = [...RETENTION_CONFIGS, 'cleanup.policy'].includes(name)
  const lowersRetention = newValue => RETENTION_CONFIGS.includes(name) && explain(newValue) && (value < 0 || Number(newValue) < Number(value))
  const save = async newValue => {
    await callApi('configure-topic', { topic, changes: [[name, newValue]] })
    return `Saved ${name}.`
  }
  openDialog({
    title: `Edit ${name}`,
    content: [
      field('Value', valueInput, { hint: meaning }),
      source === 'topic' && checkbox("Use the cluster's default", 'isDefault', { onchange: event => { valueInput.disabled = event.target.checked } }),
      deletesMessages && notice('warning', 'Messages that the new value does not retain are deleted permanently.'),
    ],
    submitLabel: 'Save',
    submit: values => {
      const newValue = values.isDefault ? null : values.value
      if (deletesMessages && (newValue === null || name === 'cleanup.policy' && newValue !== value)) {
        return void confirmDestruction({
          title: `Change ${name} of ${topic} to ${newValue ?? "the cluster's default"}?`,
          consequence: 'Messages that it does not retain are deleted permanently.',
          submitLabel: 'Change retention',
          submit: () => save(newValue),
        })
      }
      if (!lowersRetention(newValue)) return save(newValue)
      confirmDestruction({
        title: `Lower the retention of ${topic} to ${explain(newValue)}?`,
        consequence: `Messages beyond ${explain(newValue)} in each partition are deleted permanently.`,
        submitLabel: 'Lower retention',
        submit: () => save(newValue),
      })
    },
  })
}

/** Tells the message browser, if it is shown, to search again. */
const announceNewMessages = panel => panel.dispatchEvent(new Event('messageschange'))

function openProduceDialog({ name, partition_count }, panel) {
  const value = element('textarea', { name: 'value', rows: 5 })
  openDialog({
    title: `Produce a message to ${name}`,
    content: [
      element('div', { class: 'row' },
        field('Key', input('key', { placeholder: 'None' })),
        field('Partition', input('partition', { type: 'number', min: 0, max: partition_count - 1, placeholder: 'By key' }))),
      field('Value', value),
      checkbox('Tombstone (a null value)', 'isTombstone', { onchange: event => { value.disabled = event.target.checked } }),
      field('Headers', element('textarea', { name: 'headers', rows: 2 }), { hint: 'One "name: value" per line.' }),
    ],
    submitLabel: 'Produce',
    submit: async values => {
      const { partition, offset } = await callApi('produce', {
        topic: name, partition: optionalNumber(values.partition), key: values.key || null, value: values.value ?? null, headers: parsePairs(values.headers, ':'),
      })
      announceNewMessages(panel)
      return `Produced to partition ${partition} at offset ${offset}.`
    },
  })
}

const openGrowDialog = ({ name, partition_count }) => openDialog({
  title: `Add partitions to ${name}`,
  content: [
    field('New number of partitions', input('count', { type: 'number', required: true, min: partition_count + 1, max: 2 ** 31 - 1, value: partition_count + 1 })),
    notice('warning', 'Partitions cannot be removed. Keys will map to other partitions, so new messages may be consumed before older ones with the same key.'),
  ],
  submitLabel: 'Add partitions',
  submit: async ({ count }) => {
    await callApi('grow-topic', { topic: name, partitions: Number(count) })
    return `Topic ${name} has ${count} partitions.`
  },
})

const confirmEmptying = ({ name }, panel) => confirmDestruction({
  title: `Empty topic ${name}?`, name, submitLabel: 'Delete all messages',
  consequence: 'All its messages are deleted permanently. The topic, its configuration and its offsets remain.',
  submit: async () => {
    await callApi('empty-topic', { topic: name })
    announceNewMessages(panel)
    return `Emptied topic ${name}.`
  },
})

const confirmDeletion = ({ name }) => confirmDestruction({
  title: `Delete topic ${name}?`, name, submitLabel: 'Delete topic',
  consequence: 'The topic, all its messages, and the offsets that groups have committed for it are deleted permanently.',
  submit: async () => {
    await callApi('delete-topic', { topic: name })
    location.hash = routeUrl('topics')
    return `Deleted topic ${name}.`
  },
})
