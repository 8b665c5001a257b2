#!/usr/bin/env node
// Runs the server as `npx bristlecone`, and passes on signals and the exit code.
'use strict';

const { spawn } = require('node:child_process');
const { signals } = require('node:os').constants;
const { binaryPath } = require('./index.js');

const server = spawn(binaryPath(), process.argv.slice(2), { stdio: 'inherit' });
process.on('SIGHUP', () => server.kill('SIGHUP'));
// Ctrl-C also reaches the server directly, and a second SIGINT would cut its shutdown short.
for (const signal of ['SIGINT', 'SIGQUIT', 'SIGTERM']) {
  process.on(signal, () => server.kill('SIGTERM'));
}
server.on('exit', (code, signal) => process.exit(code ?? 128 + signals[signal]));
