// Runs the example's workflow in both test environments of the SDK, on the server from the npm package.
// The argument is the directory of the compiled example.
import { TestWorkflowEnvironment } from '@temporalio/testing';
import { bundleWorkflowCode, Worker } from '@temporalio/worker';
import { binaryPath } from 'bristlecone';

async function run(example: string): Promise<void> {
  const workflowBundle = await bundleWorkflowCode({ workflowsPath: `${example}/workflows.js` });
  const activities = require(`${example}/activities.js`);
  const server = { executable: { type: 'existing-path', path: binaryPath() } } as const;

  for (const kind of ['createLocal', 'createTimeSkipping'] as const) {
    const env = await TestWorkflowEnvironment[kind]({ server });
    try {
      const taskQueue = 'npm';
      const worker = await Worker.create({ connection: env.nativeConnection, taskQueue, workflowBundle, activities });
      const options = { args: [kind], taskQueue, workflowId: kind };
      console.log(await worker.runUntil(env.client.workflow.execute('greeting', options)));
      if (env.supportsTimeSkipping) {
        await env.sleep('30 days');
      }
    } finally {
      await env.teardown();
    }
  }
}

run(process.argv[2]).catch((error) => {
  console.error(error);
  process.exit(1);
});
