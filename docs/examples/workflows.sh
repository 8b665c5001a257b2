# Keep closed workflows for 30 days instead of one.
temporal operator namespace update --namespace default --retention 30d
# Register a search attribute, and start a workflow that sets it.
temporal operator search-attribute create --name Customer --type Keyword
temporal workflow start --workflow-id order-1 --type Order --task-queue orders --search-attribute 'Customer="c-17"'
temporal workflow list --query 'WorkflowType = "Order" AND Customer = "c-17" ORDER BY StartTime DESC'
temporal workflow count --query 'WorkflowType = "Order" GROUP BY ExecutionStatus'
temporal workflow show --workflow-id order-1
temporal workflow terminate --workflow-id order-1 --reason 'end of the tour'
