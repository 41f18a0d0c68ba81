"""A site with django-tenants and tenant-schemas-celery; see worker/test_tenants.py."""
