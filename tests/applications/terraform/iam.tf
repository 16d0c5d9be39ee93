data "aws_iam_policy_document" "folder" {
  for_each = toset(["user", "group", "role", "managed"])
  statement {
    actions   = local.actions
    resources = ["${aws_s3_bucket.files.arn}/${each.key}/*"]
  }
}

data "aws_iam_policy" "read_only" {
  name = "AmazonS3ReadOnlyAccess"
}

resource "aws_iam_policy" "files" {
  name        = "files"
  description = "One folder of the bucket files"
  policy      = data.aws_iam_policy_document.folder["managed"].json
  tags        = local.tags
}

resource "aws_iam_user" "app" {
  name          = "app"
  tags          = local.tags
  force_destroy = true
}

resource "aws_iam_user" "renamed" {
  name = "user-${var.revision}"
  path = "/team-${var.revision}/"
}

resource "aws_iam_access_key" "app" {
  user = aws_iam_user.app.name
}

resource "aws_iam_access_key" "spare" {
  user   = aws_iam_user.app.name
  status = local.changed ? "Inactive" : "Active"
}

resource "aws_iam_user_policy" "app" {
  user   = aws_iam_user.app.name
  policy = data.aws_iam_policy_document.folder["user"].json
}

resource "aws_iam_user_policy_attachment" "app" {
  user       = aws_iam_user.app.name
  policy_arn = aws_iam_policy.files.arn
}

resource "aws_iam_group" "apps" {
  name = "apps"
  path = "/team-${var.revision}/"
}

resource "aws_iam_user_group_membership" "app" {
  user   = aws_iam_user.app.name
  groups = [aws_iam_group.apps.name]
}

resource "aws_iam_group_policy" "apps" {
  group  = aws_iam_group.apps.name
  policy = data.aws_iam_policy_document.folder["group"].json
}

resource "aws_iam_group_policy_attachment" "apps" {
  group      = aws_iam_group.apps.name
  policy_arn = aws_iam_policy.files.arn
}

data "aws_iam_policy_document" "trust" {
  statement {
    sid     = "Revision${var.revision}"
    actions = ["sts:AssumeRole"]
    principals {
      type        = "AWS"
      identifiers = [aws_iam_user.app.arn]
    }
  }
}

resource "aws_iam_role" "job" {
  name                  = "job"
  description           = "Revision ${var.revision}"
  assume_role_policy    = data.aws_iam_policy_document.trust.json
  max_session_duration  = 3600 * var.revision
  tags                  = local.tags
  force_detach_policies = true
}

resource "aws_iam_role_policy" "job" {
  role   = aws_iam_role.job.name
  policy = data.aws_iam_policy_document.folder["role"].json
}

resource "aws_iam_role_policy_attachment" "job" {
  role       = aws_iam_role.job.name
  policy_arn = local.changed ? data.aws_iam_policy.read_only.arn : aws_iam_policy.files.arn
}

resource "aws_iam_openid_connect_provider" "pods" {
  url            = "https://localhost/pods"
  client_id_list = ["kodiak", "client-${var.revision}"]
  tags           = local.tags
}
