// Runs a worker and one workflow. The TEMPORAL_* variables say where the server is, and how to authenticate.
import { randomUUID } from 'node:crypto';
import { Client, Connection } from '@temporalio/client';
import { loadClientConnectConfig } from '@temporalio/envconfig';
import { NativeConnection, Worker } from '@temporalio/worker';
import * as activities from './activities';
import { greeting } from './workflows';

async function run(): Promise<void> {
  const { connectionOptions, namespace } = loadClientConnectConfig();
  // With TLS, Node.js needs the server's name instead of its IP address.
  connectionOptions.address = connectionOptions.address?.replace(/^127\.0\.0\.1:/, 'localhost:');
  const taskQueue = 'hello-typescript';
  const native = await NativeConnection.connect(connectionOptions);
  const worker = await Worker.create({
    connection: native,
    namespace,
    taskQueue,
    workflowsPath: require.resolve('./workflows'),
    activities,
  });
  const connection = await Connection.connect(connectionOptions);
  const client = new Client({ connection, namespace });
  const result = await worker.runUntil(
    client.workflow.execute(greeting, {
      args: ['TypeScript'],
      taskQueue,
      workflowId: randomUUID(),
      workflowRunTimeout: '1 minute',
    }),
  );
  console.log(result);
  await connection.close();
  await native.close();
}

run().catch((error) => {
  console.error(error);
  process.exit(1);
});
