// The form that writes a message.
import { ask, choice, element, field, onSubmit } from './parts.js'

/** A form for messages to a topic. `written` is called after each. */
export function writer(topic, partitions, written) {
  const numbers = Array.from({ length: partitions }, (_, number) => [String(number), String(number)])
  const status = element('p', { role: 'status' })
  const value = element('textarea', { name: 'value', rows: 4 })
  const noValue = element('input', { type: 'checkbox', name: 'noValue', onchange: () => { value.disabled = noValue.checked } })
  const form = element('form', {},
    field('Key', element('input', { name: 'key', autocomplete: 'off' }), 'wide'),
    field('Partition', choice('partition', [['', 'by the key'], ...numbers])),
    field('Value', value, 'full'),
    field('Headers, one a line: name: value', element('textarea', { name: 'headers', rows: 2 }), 'full'),
    element('button', { class: 'first' }, 'Write'),
    element('label', { class: 'tick' }, noValue, 'no value, which deletes the key in a compacted topic'))
  onSubmit(form, status, async given => {
    const headers = given.headers.split('\n').filter(line => line.trim()).map(line => {
      const [name, ...rest] = line.split(':')
      return [name.trim(), rest.join(':').trim()]
    })
    const place = await ask('write', {
      topic, key: given.key || null, value: noValue.checked ? null : given.value, headers,
      partition: given.partition === '' ? null : Number(given.partition),
    })
    status.textContent = `Written to partition ${place.partition} at offset ${place.offset}.`
    await written()
  })
  return element('div', {}, form, status)
}
