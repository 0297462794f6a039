from django.urls import path

from example_project.portal import views

app_name = "portal"
urlpatterns = [
    path("<int:customer_id>/webhooks/", views.endpoint_list, name="endpoints"),
    path("<int:customer_id>/webhooks/<int:pk>/", views.endpoint_detail, name="endpoint"),
    path("<int:customer_id>/webhooks/<int:pk>/actions/", views.endpoint_action, name="action"),
]
