# Run a report at 08:00 Berlin time on weekdays.
temporal schedule create --schedule-id report --cron '0 8 * * MON-FRI' --time-zone Europe/Berlin \
  --overlap-policy BufferOne --workflow-id report --type Report --task-queue reports
# Start one run now, and the runs of a past week.
temporal schedule trigger --schedule-id report
temporal schedule backfill --schedule-id report --overlap-policy AllowAll \
  --start-time 2026-01-05T00:00:00Z --end-time 2026-01-09T23:59:59Z
temporal schedule toggle --schedule-id report --pause --reason holidays
temporal schedule describe --schedule-id report
temporal schedule list
# Workflows that the schedule has started keep running.
temporal schedule delete --schedule-id report
