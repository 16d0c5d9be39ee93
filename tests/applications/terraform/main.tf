# Between its two revisions, this configuration changes everything that can be changed in place.
terraform {
  required_providers {
    aws = { source = "registry.terraform.io/hashicorp/aws" }
  }
}

variable "revision" {
  type = number
}

locals {
  changed = var.revision == 2
  tags    = { revision = var.revision, "only-in-${var.revision}" = "a b+c" }
  actions = local.changed ? ["s3:GetObject"] : ["s3:GetObject", "s3:PutObject"]
}

output "key" {
  value     = { aws_access_key_id = aws_iam_access_key.app.id, aws_secret_access_key = aws_iam_access_key.app.secret }
  sensitive = true
}
