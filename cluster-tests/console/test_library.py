"""The console's pure JavaScript functions, called in the browser."""


def described(minute, hour):
    days = "dayOfWeek: [{end: 6}], dayOfMonth: [{start: 1, end: 31}], month: [{start: 1, end: 12}]"
    return f"m.describeSpec({{structuredCalendar: [{{second: [{{}}], minute: {minute}, hour: {hour}, {days}}}]}})"


def marker(name, details):
    payloads = "({payloads: [{metadata: {encoding: btoa('json/plain')}, data: btoa(JSON.stringify(value))}]})"
    encoded = f"Object.fromEntries(Object.entries({details}).map(([key, value]) => [key, {payloads}]))"
    parts = "[at.kind, at.name, at.to - at.from].filter(Boolean)"
    return f"[m.markerOf({{markerName: '{name}', details: {encoded}}})].flatMap((at) => {parts})"


# For each module, pairs of an expression and its value. `m` is the module.
CASES = {
    "lib/format.js": [
        ("[0, 0.42, 999.6, 59_960, 3_599_600, '90061s'].map(m.formatDuration)", "0s 0.42ms 1s 1m 1h 1d 1h"),
        ("['1h 30m', '2d', '250ms', '0s', '1.5m', '100s'].map(m.parseDuration)", "5400s 172800s 0.25s 0s 90s 100s"),
        ("['0', 1023, '1572864'].map(m.formatBytes)", "0 B 1023 B 1.5 MiB"),
        ("[m.formatTime('2026-01-02T00:04:05.678901234Z', {millis: true})]", "2026-01-02 00:04:05.678"),
    ],
    "lib/payloads.js": [
        ("m.prettyJson('[9223372036854775807,1.0,1e400]').split(/\\s+/)", "[ 9223372036854775807, 1.0, 1e400 ]"),
        ("[m.prettyJson('['.repeat(1e5) + ']'.repeat(1e5)).length]", "200000"),
        ("[m.decodePayload({metadata: {encoding: btoa('json/plain')}, data: '/w=='}).kind]", "binary"),
    ],
    "lib/filter.js": [
        ("""m.completions('A = "ord', new Map([['A', 'Keyword']]))""", ""),
        ("m.completions('(my', new Map([['my-key', 'Int']])).map((option) => option.label)", "`my-key`"),
    ],
    "pages/schedule-spec.js": [
        ("m.describeSpec({interval: [{interval: '90061s', phase: '30s'}]})", "Every 1d 1h 1m 1s, offset by 30s"),
        (
            "m.describeSpec({structuredCalendar: [{second: [{}], minute: [{end: 59, step: 15}], hour: [{end: 23}],"
            " dayOfWeek: [{end: 6}], dayOfMonth: [{start: 1}], month: [{start: 1, end: 3}]}]})",
            "Every 15m on day 1 in Jan–Mar (UTC)",
        ),
        (described("[{end: 59, step: 15}]", "[{start: 9, end: 17}]"), "Every 15m from 09:00 to 17:45 (UTC)"),
        (described("[{start: 5}]", "[{end: 23, step: 2}]"), "Every 2h from 00:05 to 22:05 (UTC)"),
        (described("[{}]", "[{start: 9}, {start: 17}]"), "At 09:00, 17:00 (UTC)"),
        (described("[{end: 59, step: 25}]", "[{start: 9, end: 17}]"), "At minute 0, 25, 50 of hour 9–17 (UTC)"),
    ],
    "pages/run/events.js": [
        (marker("Version", "{'change-id': 'tax', version: 2}"), "Patch tax, version 2"),
        (marker("Version", "{changeId: 'tax', version: 1}"), "Patch tax, version 1"),
        (marker("LocalActivity", "{data: {ActivityType: 'Pay', Attempt: 2}}"), "Local Pay"),
        (marker("LocalActivity", "{type: 'Pay', time: 900, meta: {firstSkd: 400}}"), "Local Pay 500"),
    ],
}


def test_functions_return_the_expected_text(page):
    page.goto("/no-page")
    for module, cases in CASES.items():
        for expression, expected in cases:
            assert page.evaluate(f"import('/assets/{module}').then((m) => {expression}.join(' '))") == expected
