limit.blobSize.error:
- value: 1048576
- value: 4194304
  constraints: {namespace: reports}
matching.longPollExpirationInterval:
- value: 20s
  constraints: {namespace: reports, taskQueueName: nightly, taskType: Activity}
