// Charts of the last hour, drawn by uPlot. Where a value is unknown, a line has a gap.
import { callApi } from './api.js'
import { card, element, footnote, updateContent } from './dom.js'
import { formatByteRate, formatCompact, formatLatency, formatNumber, formatRate, toRates, toSentence } from './format.js'

const HEIGHT = 150

/** The shortest time that a chart spans. It grows with the broker's history. */
const MIN_SPAN_MS = 120e3

/** The number of newest slots that may be empty only because their samples are still being taken. */
const PENDING_SLOTS = 2

/** The charts, with the label of each line and the property of a point that it plots. */
export const CHARTS = {
  bytes: { title: 'Throughput', format: formatByteRate, lines: [['Produced', 'producedBytes'], ['Consumed', 'fetchedBytes']] },
  messages: { title: 'Message rate', format: formatRate, lines: [['Produced', 'produced'], ['Consumed', 'fetched']] },
  latency: { title: 'Produce latency', format: formatLatency, lines: [['Mean', 'mean_latency'], ['p99 (est.)', 'p99_latency']] },
  lag: { title: 'Consumer lag', format: formatNumber, formatTick: formatCompact, minTick: 1, lines: [['Lag', 'lag']] },
}

const color = name => getComputedStyle(document.body).getPropertyValue(name).trim()
const formatTime = seconds => new Date(seconds * 1000).toLocaleTimeString('en-GB')

/**
 * Creates charts about `'cluster'`, `{ topic }` or `{ group }`. Returns their element, and a function that refreshes
 * them and returns the newest point.
 */
export function chartPanel(subject, charts) {
  const plots = charts.map(createPlot)
  const note = element('div')
  async function refresh() {
    const response = await callApi('chart', subject)
    const slots = toSlots(response)
    for (const plot of plots) plot.draw(slots)
    updateContent(note, footnote(explain(response)))
    return slots.at(-1)
  }
  return { element: element('div', {}, element('div', { class: 'charts' }, plots.map(plot => plot.element)), note), refresh }
}

function explain({ points, unknowns, interval_ms }) {
  if (unknowns.length) return `The charts have gaps: ${toSentence(unknowns.join('; '))}`
  const sampling = `Each broker takes a sample every ${interval_ms / 1000} seconds, and keeps the last hour in memory.`
  return points.length ? sampling : `No samples yet. ${sampling}`
}

/** Returns a point for every sample time. One that is missing has only its time. */
function toSlots({ points, now_ms, interval_ms, history_ms }) {
  const byTime = new Map(points.map(point => [point.time_ms, { ...point, ...toRates(point.traffic, interval_ms) }]))
  const last = now_ms - now_ms % interval_ms
  const first = Math.max(Math.min(points[0]?.time_ms ?? last, last - MIN_SPAN_MS), last - history_ms)
  const slots = []
  for (let time_ms = first; time_ms <= last; time_ms += interval_ms) slots.push(byTime.get(time_ms) ?? { time_ms })
  const newest = slots.slice(-PENDING_SLOTS).findLast(slot => byTime.has(slot.time_ms))
  return newest ? slots.slice(0, slots.indexOf(newest) + 1) : slots
}

function createPlot(chart) {
  const host = element('div', { class: 'plot', role: 'img', 'aria-label': `Chart of ${chart.title.toLowerCase()}` })
  const plot = new uPlot(plotOptions(chart), [[], ...chart.lines.map(() => [])], host)
  const observer = new ResizeObserver(() => {
    if (host.isConnected) return plot.setSize({ width: host.clientWidth, height: HEIGHT })
    observer.disconnect()
    plot.destroy()
  })
  observer.observe(host)
  const draw = slots => plot.setData([
    slots.map(slot => slot.time_ms / 1000),
    ...chart.lines.map(([, property]) => slots.map(slot => slot[property] ?? null)),
  ])
  return { element: card(chart.title, host), draw }
}

function plotOptions({ format, formatTick = format, minTick = 0, lines }) {
  const axis = { stroke: () => color('--muted'), font: '11px Inter, system-ui, sans-serif', ticks: { show: false } }
  // Without the cursor, the legend shows the newest values.
  const legend = format => (plot, _, series, index) => {
    const value = plot.data?.[series]?.at(index ?? -1)
    return value == null ? '–' : format(value)
  }
  const line = ([label], index) => ({
    label, width: 1.5, value: legend(format),
    stroke: () => color(`--line-${index}`),
    fill: () => index === 0 ? color('--line-0') + '1f' : 'transparent',
    points: { show: false, size: 4, fill: () => color(`--line-${index}`), filter: isolatedPoints },
  })
  return {
    width: 300, height: HEIGHT, padding: [8, 22, 0, 0],
    cursor: { y: false, drag: { x: false } },
    scales: { y: { range: (_, min, max) => [0, Math.max(max * 1.15 || 1, 2 * minTick)] } },
    series: [{ label: 'At', value: legend(formatTime) }, ...lines.map(line)],
    axes: [
      { ...axis, size: 28, gap: 8, space: 70, incrs: [60, 120, 300, 600, 900, 1800], grid: { show: false }, values: (_, ticks) => ticks.map(tick => formatTime(tick).slice(0, 5)) },
      { ...axis, size: 72, space: 32, grid: { stroke: () => color('--border'), width: 1 }, values: (_, ticks) => ticks.map(tick => minTick && tick % minTick ? '' : formatTick(tick)) },
    ],
  }
}

/** Returns the indexes of the values between two gaps, which a line alone would not show. */
function isolatedPoints(plot, series) {
  const values = plot.data[series]
  return [...values.keys()].filter(index => values[index] != null && values[index - 1] == null && values[index + 1] == null)
}
