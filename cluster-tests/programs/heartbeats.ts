// Runs activities that heartbeat until they are canceled, or until standard input is closed. There is a worker on each
// of two task queues: `default` has the SDK's default options, and `advised` has those of docs/operate/standby.md.
import { Context } from '@temporalio/activity';
import { NativeConnection, Worker } from '@temporalio/worker';

let mayEnd = false;

async function haul(): Promise<void> {
  const context = Context.current();
  const queue = context.info.taskQueue;
  console.log(`${queue} started`);
  try {
    while (!mayEnd) {
      context.heartbeat();
      await context.sleep(200);
    }
  } catch (error) {
    console.log(`${queue} was canceled`);
    throw error;
  }
}

async function run(address: string): Promise<void> {
  process.stdin.on('end', () => (mayEnd = true)).resume();
  const options = { connection: await NativeConnection.connect({ address }), activities: { haul } };
  const workers = [
    await Worker.create({ ...options, taskQueue: 'default' }),
    await Worker.create({ ...options, taskQueue: 'advised', maxHeartbeatThrottleInterval: '5s' }),
  ];
  await Promise.all(workers.map((worker) => worker.run()));
}

run(process.argv[2]).catch((error) => {
  console.error(error);
  process.exit(1);
});
