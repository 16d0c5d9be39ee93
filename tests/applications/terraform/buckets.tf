resource "aws_s3_bucket" "files" {
  bucket        = "files"
  tags          = local.tags
  force_destroy = true
}

resource "aws_s3_bucket" "site" {
  bucket        = "site"
  force_destroy = true
}

resource "aws_s3_bucket" "vault" {
  bucket              = "vault"
  tags                = local.changed ? {} : local.tags
  object_lock_enabled = true
  force_destroy       = true
}

data "aws_s3_bucket" "site" {
  bucket = aws_s3_bucket.site.id
}

resource "aws_s3_bucket_versioning" "files" {
  bucket = aws_s3_bucket.files.id
  versioning_configuration {
    status = local.changed ? "Suspended" : "Enabled"
  }
}

resource "aws_s3_bucket_server_side_encryption_configuration" "files" {
  bucket = aws_s3_bucket.files.id
  rule {
    apply_server_side_encryption_by_default {
      sse_algorithm = "AES256"
    }
    bucket_key_enabled = local.changed
  }
}

resource "aws_s3_bucket_lifecycle_configuration" "files" {
  bucket = aws_s3_bucket.files.id
  rule {
    id     = "old-versions"
    status = "Enabled"
    filter {}
    noncurrent_version_expiration {
      noncurrent_days           = 30 * var.revision
      newer_noncurrent_versions = 2
    }
    abort_incomplete_multipart_upload {
      days_after_initiation = 7
    }
    expiration {
      expired_object_delete_marker = true
    }
  }
  rule {
    id     = "large-drafts"
    status = "Enabled"
    filter {
      and {
        prefix                   = "drafts/"
        object_size_greater_than = 1024
        tags                     = { kind = "draft", keep = "no" }
      }
    }
    expiration {
      days = var.revision
    }
  }
  rule {
    id     = "tagged"
    status = "Disabled"
    filter {
      and {
        tags = { kind = "scan", keep = "no" }
      }
    }
    expiration {
      date = "2100-01-01T00:00:00Z"
    }
  }
  rule {
    id     = "temporary"
    status = "Enabled"
    filter {
      prefix = "tmp/"
    }
    expiration {
      days = 1
    }
  }
}

resource "aws_s3_bucket_public_access_block" "files" {
  bucket              = aws_s3_bucket.files.id
  block_public_acls   = true
  block_public_policy = local.changed
}

resource "aws_s3_bucket_ownership_controls" "files" {
  bucket = aws_s3_bucket.files.id
  rule {
    object_ownership = local.changed ? "BucketOwnerEnforced" : "BucketOwnerPreferred"
  }
}

resource "aws_s3_bucket_policy" "site" {
  bucket = aws_s3_bucket.site.id
  policy = data.aws_iam_policy_document.site.json
}

data "aws_iam_policy_document" "site" {
  statement {
    actions   = local.actions
    resources = ["${data.aws_s3_bucket.site.arn}/*"]
    principals {
      type        = "AWS"
      identifiers = [aws_iam_user.app.arn, aws_iam_role.job.arn]
    }
  }
}

resource "aws_s3_bucket_acl" "site" {
  bucket = aws_s3_bucket.site.id
  acl    = local.changed ? "private" : "public-read"
}

resource "aws_s3_bucket_cors_configuration" "site" {
  bucket = aws_s3_bucket.site.id
  cors_rule {
    allowed_methods = ["GET", "PUT"]
    allowed_origins = ["https://v${var.revision}.example.com"]
    allowed_headers = ["*"]
    expose_headers  = ["ETag"]
  }
}

resource "aws_s3_bucket_website_configuration" "site" {
  bucket = aws_s3_bucket.site.id
  index_document {
    suffix = "index.html"
  }
  error_document {
    key = "error-${var.revision}.html"
  }
}

resource "aws_s3_bucket_logging" "vault" {
  bucket        = aws_s3_bucket.vault.id
  target_bucket = aws_s3_bucket.files.id
  target_prefix = "logs-${var.revision}/"
}

resource "aws_s3_bucket_object_lock_configuration" "vault" {
  bucket = aws_s3_bucket.vault.id
  rule {
    default_retention {
      mode = "GOVERNANCE"
      days = var.revision
    }
  }
}

resource "aws_s3_bucket_notification" "site" {
  bucket = aws_s3_bucket.site.id
  lambda_function {
    lambda_function_arn = "arn:aws:lambda:us-east-1::function:thumbnails"
    events              = ["s3:ObjectCreated:*"]
    filter_prefix       = "photos-${var.revision}/"
  }
}

resource "aws_s3_bucket_replication_configuration" "vault" {
  bucket = aws_s3_bucket.vault.id
  role   = "arn:aws:iam:::role/offsite"
  rule {
    status = "Enabled"
    filter {
      prefix = "year-${var.revision}/"
    }
    delete_marker_replication {
      status = "Enabled"
    }
    destination {
      bucket = "arn:aws:s3:::vault"
    }
  }
}

resource "aws_s3_object" "index" {
  bucket       = aws_s3_bucket.site.id
  key          = "index.html"
  content      = "revision ${var.revision}"
  content_type = "text/html"
  metadata     = { author = "terraform" }
  tags         = local.tags
}
